"""Starts ranks, and checks that they agree."""
