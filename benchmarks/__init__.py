"""Benchmarks, grouped like the pages of docs/benchmarks/. Run them as modules from the repository's root."""
