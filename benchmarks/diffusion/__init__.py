"""Few-step generators: docs/benchmarks/diffusion.md."""
