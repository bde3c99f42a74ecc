"""Training that continues when ranks fail."""
