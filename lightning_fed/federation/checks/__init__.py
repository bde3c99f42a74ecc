"""Errors and warnings about settings and programs that a federation cannot run as written."""
