"""Accuracy of the strategies: docs/benchmarks/accuracy.md."""
