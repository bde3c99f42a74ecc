"""DP-SGD in every local step (``sample_privacy``). It builds on ``vectorized`` and ``sites``.

It replaces the training loader, ``Fit`` and ``LocalStep`` (``plugin.py``), and rounds call it as ``LocalPrivacy``.
It patches dropout, metrics and start hooks for its per-sample passes, and the fit's start to check the budget.
"""
