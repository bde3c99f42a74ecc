"""Turns the user's loaders into the clients' training and evaluation data."""
