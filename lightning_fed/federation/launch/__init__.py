"""Starts ranks, checks that they agree, and returns their results."""
