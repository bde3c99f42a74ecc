"""Parts of ``TabularModel``."""
