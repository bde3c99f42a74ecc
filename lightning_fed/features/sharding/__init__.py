"""Clients whose model is sharded over several ranks."""
