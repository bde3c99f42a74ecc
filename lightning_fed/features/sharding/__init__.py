"""Clients whose model FSDP2 shards over several ranks (``shard_client=True``).

A row is the concatenation of the rank's shards, and its exchange connects the ranks that have the same shard. The
feature replaces ``Federation.sharding``, the setup, steps, evaluation and checkpoint files (``plugin.py``). It patches
the module's ``forward`` to gather weights, and restores the classes that FSDP changes.
"""
