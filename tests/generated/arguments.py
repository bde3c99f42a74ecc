"""Other values than the defaults for the arguments of single strategies."""

import inspect

import lightning_fed as fed

# By class. Other numbers are halved, and booleans inverted.
VALUES = {
    "FALDStrategy": {"correlation": [0.5], "temperature": [1e-3]},
    "FedLAMAStrategy": {"interval": [3]},
    "CompressedGossipStrategy": {"start": ["model"]},
    "MoDeSTStrategy": {"success_rounding": ["down"], "aggregation_timeout": [0.5], "activity_window": [2]},
    "FedASMUStrategy": {"max_staleness": [2]},
    "FedCompassStrategy": {"min_steps": [2], "max_steps": [20]},
    "CO2Strategy": {"clip": [0.01]},
    "ErrorFeedbackStrategy": {"eta": [0.1], "h0": ["zero", "exact"]},
    "PersonalizedStrategy": {"finetune_epochs": [2], "finetune_lr": [0.02]},
    "FedRepStrategy": {"head_epochs": [2]},
    "DittoStrategy": {"personal_epochs": [2]},
    "PrototypeStrategy": {"predict_with": ["head"]},
    "FedPEFTStrategy": {"trains": ["head", "biases", "*hidden*"]},
    "CCVRStrategy": {"calibrate_every": ["validation", 2]},
    "GGEURStrategy": {"lam": [2], "cross_domain": [1], "refresh_every": [1]},
    "FedFTGStrategy": {"input_range": [[-2.0, 2.0]]},
    "ClusteredStrategy": {"num_clusters": [2], "reinitialize": [["*head*"]]},
    "MixtureStrategy": {"predict_with": ["cluster"]},
    "WidthStrategy": {"widths": [[1.0, 0.5]]},
    "DynamicReductionStrategy": {"densities": [[1.0, 0.3]], "masks": ["rotating"]},
    "InCoStrategy": {"rule": ["projection"], "layers": ["*hidden*"]},
    "DepthStrategy": {"skipped": [[[], ["net.hidden"]]]},
    "FedInsStrategy": {"layers": ["*hidden*"]},
    "DIFF2Strategy": {"smoothness": [1.0]},
}
NOT_VARIED = {
    "has another axis": "availability buffer_size compressor error_feedback mu num_aggregators proximal sample_size",
    "has an axis for all personalized strategies": "new_clients personalize_every",
    "names a part of the user's module or minibatch": "encoder head label_key",
    "needs one entry per client": "client_ranks",
}
BASES = fed.FederatedStrategy, fed.ServerStrategy, fed.GossipStrategy  # whose arguments have axes of their own
OTHERS = {name for base in BASES for name in inspect.signature(base).parameters} - {"compressor", "gamma", "start"}
OTHERS |= {name for names in NOT_VARIED.values() for name in names.split()}


def own_arguments(kind):
    """The values to try, by name. They are empty for an argument that is neither a number nor in ``VALUES``."""
    found = {}
    for owner in reversed(kind.__mro__):
        if "__init__" not in vars(owner) or any(issubclass(base, owner) for base in BASES):
            continue
        for name, each in inspect.signature(owner.__init__).parameters.items():
            if each.default is not each.empty and name not in OTHERS:
                found[name] = VALUES.get(owner.__name__, {}).get(name) or other_values(each.default)
    return found


def other_values(default):
    if isinstance(default, bool):
        return [not default]
    return [type(default)(default / 2) or type(default)(1)] if isinstance(default, int | float) else []
