"""Finds, copies, compares and restores the values that can be reached from a module."""
