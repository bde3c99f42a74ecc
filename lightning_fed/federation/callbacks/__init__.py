"""Adapts the user's callbacks, and Lightning's own, to a federation."""
