"""Bad settings of sample-level privacy, adaptive clipping and DIFF2."""

from bad_input.bad_values import CHOICE, COUNT, COUNT_FROM_ZERO, NUMBER, POSITIVE, Case, Catalogue, optional
from bad_input.strategies import SERVER

from lightning_fed import AdaptiveClipping, DIFF2Strategy, SampleLevelPrivacy

PROBABILITY = (0.0, 1.0, -0.1, *NUMBER)

CATALOGUE: Catalogue = {
    SampleLevelPrivacy: Case(
        {
            "clip": POSITIVE,
            "noise_multiplier": POSITIVE,
            "target_epsilon": optional(POSITIVE),
            "noise_per_client": ("yes", None, True),  # True needs target_epsilon
            "delta": PROBABILITY,
            "max_epsilon": optional(POSITIVE),
            "loss_reduction": CHOICE,
            "secret_seed": optional(COUNT_FROM_ZERO),
        },
        valid=lambda: {"clip": 1.0, "noise_multiplier": 1.0, "delta": 1e-5},
    ),
    AdaptiveClipping: Case({"quantile": PROBABILITY, "lr": POSITIVE, "count_noise": optional(POSITIVE)}),
    DIFF2Strategy: Case(
        {"restart_every": COUNT, "smoothness": optional(POSITIVE), "server_lr": POSITIVE, "server": SERVER}
    ),
}
