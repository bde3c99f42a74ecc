"""Lets each client take all its steps of a round at once, so that only one has optimizer state, and its row moves once.

It replaces ``JointStep`` (``plugin.py``) for all but small models. If nothing looks between the steps of a round
(``conditions.py``), its first Trainer step trains the clients one after another and records what they log in
``Position.steps_taken``, which the kernel replays and saves. If a step has any other effect (``guard.py``), the round
starts again in the usual order, which the rest of the fit keeps.
"""
