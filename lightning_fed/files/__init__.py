"""Reading users' files: encodings, tables, client ids and folders."""
