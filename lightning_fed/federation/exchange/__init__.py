"""Communication between ranks, without fault tolerance.

Algorithms call `Exchange` and what is built on it (compressed channels, robust rules); they never call
`torch.distributed`.

`LoopbackExchange` serves one rank, and `CollectiveExchange` a process group. Mixing sends point-to-point blocks of at
most 64 MiB, with TF32 disabled; robust aggregation uses blocks of 16 MiB. Under gloo, GPU rows are staged in host
memory.

Gossip sums in client order. On CPUs, results are therefore bitwise identical across rank counts for sparse W or up to
32 clients. A server's average is summed in float64 and rounded once.
"""
