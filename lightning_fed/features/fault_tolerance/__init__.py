"""Fault tolerance (``on_peer_loss="drop"``): training continues when ranks or sites fail. It builds on ``sites``.

It replaces the connection, setup, consensus model and checkpointing (``plugin.py``), and its extension runs each
round's communication. No default process group spans hosts, so Lightning and torchmetrics do not synchronize them.
In ``network/``, control messages use queues in the store, and tensors a two-rank gloo group per direction, or the hub.
Every wait has a deadline, which does not count time without the hub. The leader, the participants of each gather, and
whether a gossip exchange took place are agreed by compare-and-set.

A rank that is behind fetches the algorithm's shared state, and passes through the missed rounds without training,
communicating, validating or saving, so that its schedulers advance. Patches let only the leader validate, stop and
save, discount outages in monitored scores, and make sites finish together.
"""
