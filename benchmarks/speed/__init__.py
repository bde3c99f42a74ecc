"""Throughput, scaling and overhead: docs/benchmarks/speed.md."""
