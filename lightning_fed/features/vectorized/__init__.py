"""The local step of a group of clients under ``vmap`` (``clients_per_step``), optionally compiled.

It replaces ``JointStep`` (``plugin.py``). A first trial compares its gradients with sequential ones, and ``purity.py``
briefly wraps metrics, streams, ``open``, loggers and hooks to detect effects. If in doubt, steps run sequentially.
"""
