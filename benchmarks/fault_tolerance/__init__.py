"""Process failures and fault injection: docs/benchmarks/fault-tolerance.md."""
