"""Neural collapse with a long terminal phase: 351 epochs on 100 images per class, with the learning rate 0.02.

The lower rate should let training errors vanish before its first drop. All else is the protocol of `neural_collapse`.
"""

from functools import partial

from benchmarks.papers import neural_collapse

SEEDS = neural_collapse.SEEDS
report = partial(neural_collapse.report, control=False, per_class=100, epochs=351, lr=0.02)
