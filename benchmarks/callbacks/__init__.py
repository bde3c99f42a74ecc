"""SAM, Grokfast and the monitors: docs/benchmarks/callbacks.md."""
