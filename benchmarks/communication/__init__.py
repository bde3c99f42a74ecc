"""Compression and slow links: docs/benchmarks/communication.md."""
