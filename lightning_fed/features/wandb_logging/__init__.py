"""Logging of a federation to Weights & Biases, if the Trainer has a ``WandbLogger``.

It replaces ``Companion`` (``plugin.py``), and patches the logger and its run to keep one run with complete artifacts.
"""
