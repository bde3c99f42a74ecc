"""The two ends of a round, the consensus model, and evaluation.

One round reads top to bottom in `ends.py`.

If a round has phases with `after_mix=True`, the first of them triggers the aggregation instead.
"""
