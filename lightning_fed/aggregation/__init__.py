"""Robust aggregation rules, and the steps that precede them."""
