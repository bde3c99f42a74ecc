"""One experiment for the claim of each headline method: docs/benchmarks/headline-methods.md."""
