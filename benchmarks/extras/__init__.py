"""Losses, local learning and model merging: docs/benchmarks/extras.md."""
