"""Prepares the user's module for a federation."""
