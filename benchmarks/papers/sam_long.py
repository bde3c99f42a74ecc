"""SAM with a long schedule: 100 epochs on 1,000 images against SGD's 200, and otherwise the protocol of `sam`."""

from functools import partial

from benchmarks.papers import sam

SEEDS = sam.SEEDS
report = partial(sam.report, images=1000, epochs=100)
