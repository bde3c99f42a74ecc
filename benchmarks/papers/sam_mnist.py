"""SAM on MNIST with 40 % wrong labels: the protocol of `sam_noise`, tested on 2,000 images. Needs mlxtend."""

from functools import partial

from benchmarks.papers import sam_noise

SEEDS = sam_noise.SEEDS
SGD = {"lr": (0.0003, 0.0005, 0.0007, 0.001, 0.01, 0.1, 0.3)}
SAM = {"rho": (0.2, 0.3, 0.45, 0.7), "lr": (0.01, 0.03, 0.1)}
report = partial(sam_noise.report, sgd_grids=SGD, sam_grids=SAM, dataset="MNIST")
