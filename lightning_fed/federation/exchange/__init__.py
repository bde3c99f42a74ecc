"""Communication between ranks, without fault tolerance.

Algorithms call `Exchange` and what is built on it (compressed channels, robust rules); they never call
`torch.distributed`.
"""
