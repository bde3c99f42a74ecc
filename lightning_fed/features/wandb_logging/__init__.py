"""Logging of a federation to Weights & Biases."""
