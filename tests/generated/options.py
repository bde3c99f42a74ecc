"""Turns a program's keys into the arguments of its strategy and Trainer."""

import copy
import inspect
from functools import partial

import torch
from lightning.pytorch import callbacks as lightning_callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import StrategyRegistry

import lightning_fed as fed
from lightning_fed import callbacks, compression
from lightning_fed.aggregation.robust import CoordinateMedian
from lightning_fed.attacks import SignFlip
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.steps.rules import SharpnessAwareRule
from lightning_fed.proximal import L1Norm
from tests.generated.callbacks import CONSTRAINTS, FACTORS, OWN_CALLBACKS, UpdatesTeacher
from tests.generated.problem import max_epochs, num_clients
from tests.generated.rewrites import CALLBACKS

# Keys whose values are passed unchanged. The checks set the last six of the strategy, and `devices`.
OF_STRATEGY = (
    *("local_steps", "local_epochs", "rounds_per_epoch", "optimizer_state", "float_buffers", "own_parameters", "seed"),
    *("evaluate", "cross_evaluate", "log_clients", "rows_device", "save_client_models", "schedule_by", "on_nonfinite"),
    *("on_missing_state", "cohort_size", "cohort_fraction", "weighting", "max_update_norm", "mu", "error_feedback"),
    *("new_clients", "personalize_every"),
    *("topology", "gossip_steps", "message_dtype", "clients_per_step", "compile_clients", "ranks_per_client"),
    *("shard_client", "on_peer_loss", "secure_aggregation"),
)
OF_TRAINER = (
    *("precision", "max_steps", "min_steps", "min_epochs", "accumulate_grad_batches", "overfit_batches", "profiler"),
    *("limit_train_batches", "limit_val_batches", "val_check_interval", "check_val_every_n_epoch", "deterministic"),
    *("num_sanity_val_steps", "log_every_n_steps", "inference_mode", "use_distributed_sampler", "detect_anomaly"),
    *("reload_dataloaders_every_n_epochs", "enable_progress_bar", "enable_model_summary", "enable_autolog_hparams"),
    *("sync_batchnorm", "devices"),
)
SERVER_OPTIMIZERS = {"momentum": partial(torch.optim.SGD, lr=1.0, momentum=0.9), "adam": partial(fed.FedAdam, lr=0.01)}
COMPRESSORS = {
    "topk": partial(compression.TopK, 0.2),
    "identity": compression.Identity,
    "sign": compression.ScaledSign,
    "randk": partial(compression.RandK, 0.3),
    "quantize": compression.Quantize,
    "lowrank": partial(compression.LowRank, 2),
}
AVERAGING = {
    "ema": partial(lightning_callbacks.EMAWeightAveraging, decay=0.8),
    "ema_every_2": partial(lightning_callbacks.EMAWeightAveraging, decay=0.8, update_every_n_steps=2),
    "mean": lightning_callbacks.WeightAveraging,
}
USER_PRIVACY = {
    "fixed": {},
    "poisson": {"sampling": "poisson"},
    "adaptive": {"adaptive_clipping": fed.AdaptiveClipping()},
}
GRADIENT_CALLBACKS = {"orthogonal": callbacks.OrthogonalGradient, "median": partial(callbacks.MedianGradient, 1.0)}
MIN_DELTA = 0.1


def strategy_class(p):
    return StrategyRegistry[p["strategy"]]["strategy"]


def participation(p):
    """A server takes uniform samples by ``cohort_size``."""
    n = num_clients(p)
    if rule := p.get("cohort_rule"):
        return fed.ClientCurriculum(2, 3) if rule == "curriculum" else fed.Stragglers(0.4, drop="dropped" in rule)
    return fed.PowerOfChoice(n - 1, n) if issubclass(strategy_class(p), fed.ServerStrategy) else UniformSample(n - 1)


def strategy_options(p):
    options = copy.deepcopy(StrategyRegistry[p["strategy"]]["init_params"])
    options |= {key: p[key] for key in OF_STRATEGY if key in p} | {"num_clients": num_clients(p)}
    if p["strategy"] == "diloco":  # instead of 500 steps
        options.setdefault("local_steps", options.pop("local_epochs", 3))
    work = {"local_steps" if "local_steps" in options else "local_epochs": 2}
    objects = {
        "server_optimizer": lambda: SERVER_OPTIMIZERS[p["server_optimizer"]],
        "server_scheduler": lambda: partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.8),
        "compressor": lambda: COMPRESSORS[p["compressor"]](),
        "per_client": lambda: {"1": work if p["per_client"] == "work" else {"lr_scale": 0.5}},
        "participation": lambda: participation(p),
        "clock": lambda: fed.VirtualClock(fed.LogNormal(0.1, 0.5)),
        "proximal": lambda: L1Norm(0.05),
        "robust": CoordinateMedian,
        "attack": lambda: SignFlip([0]),
        "privacy": lambda: fed.UserLevelPrivacy(0.5, 0.01, 1e-3, secret_seed=1, **USER_PRIVACY[p["privacy"]]),
        "sample_privacy": lambda: fed.SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3, secret_seed=1),
    }
    options |= {key: make() for key, make in objects.items() if key in p}
    if "privacy" in p:
        options["weighting"] = "uniform"
    if "weight_rule" in p:
        options["weighting"] = getattr(fed, p["weight_rule"])()
    if p.get("sam") == "local_rule":
        options["local_rule"] = SharpnessAwareRule(0.05)
    if p["strategy"] == "modest":
        options["sample_size"] = min(3, num_clients(p) - 1)
        if "aggregators" in p or "churn" in p:
            options |= {"num_aggregators": 2, "success_fraction": 0.6}
        if "churn" in p:
            options["availability"] = fed.RandomChurn(crash_rate=0.1, return_rate=0.5)
    if "buffer_size" in inspect.signature(strategy_class(p)).parameters:  # so that the server steps in a short fit
        options["buffer_size"] = 2
    if "sites" in p:
        options["data"] = "own"
    if "argument" in p:
        options.setdefault(*p["argument"])
    return options | ({"timeout": 30} if "devices" in p else {})


class CurrentPruning(lightning_callbacks.ModelPruning):
    """For plain Lightning, which ranks the weights of a layer's last forward pass, however long ago that was."""

    def apply_pruning(self, amount):
        for layer, name in self._parameters_to_prune:
            if hasattr(layer, f"{name}_mask"):
                setattr(layer, name, getattr(layer, f"{name}_orig") * getattr(layer, f"{name}_mask"))
        super().apply_pruning(amount)


def pruning_of(p):
    kind, rewinds = lightning_callbacks.ModelPruning if "strategy" in p else CurrentPruning, p["pruning"] != "masks"
    return kind("l1_unstructured", parameter_names=["bias"], amount=0.2, use_lottery_ticket_hypothesis=rewinds)


def callbacks_of(p, folder):
    """By key."""
    makers = {
        "grokfast": lambda: callbacks.Grokfast(alpha=0.8, lamb=0.5),
        "early_stopping": lambda: lightning_callbacks.EarlyStopping("val_loss", MIN_DELTA, patience=1, strict=False),
        "averaging": lambda: AVERAGING[p["averaging"]](),
        "swa": lambda: lightning_callbacks.StochasticWeightAveraging(0.02, 2, annealing_epochs=1, device=None),
        "pruning": lambda: pruning_of(p),
        "collapse": lambda: callbacks.NeuralCollapseMonitor(every_n_epochs=2, plots=False),
        "federation_monitor": lambda: callbacks.FederationMonitor(plots=False),
        "lr_monitor": lightning_callbacks.LearningRateMonitor,
        "sharpness_monitor": lambda: callbacks.SharpnessMonitor(every_n_epochs=2, iterations=2, trace_samples=2),
        "gradient_callback": lambda: GRADIENT_CALLBACKS[p["gradient_callback"]](),
        "monitor": lambda: getattr(callbacks, p["monitor"])(every_n_epochs=2),
        "isolation": lambda: callbacks.IsolationCheck(2),
        "best": lambda: lightning_callbacks.ModelCheckpoint(folder / "best", monitor="val_loss"),
    }
    makers |= OWN_CALLBACKS | {
        "updates_teacher": UpdatesTeacher,
        "factor": lambda: FACTORS[p["factor"]](),
        "constraint": lambda: CONSTRAINTS[p["constraint"]](),
    }
    if p.get("rewritten") in CALLBACKS:
        makers["rewritten"] = CALLBACKS[p["rewritten"]]
    sam = {"sam": callbacks.SharpnessAware(0.05)} if p.get("sam") == "callback" else {}
    return sam | {key: make() for key, make in makers.items() if key in p}


def trainer_options(p, folder):
    """All but the strategy and the callbacks."""
    options = {
        "accelerator": "cpu",
        "devices": 1,
        "precision": "64-true",
        "max_epochs": max_epochs(p),
        "num_sanity_val_steps": 0,
        "logger": CSVLogger(folder) if "logger" in p or "lr_monitor" in p else False,
        "enable_checkpointing": "best" in p,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "default_root_dir": folder,
    }
    if "clip" in p:
        options |= {"gradient_clip_algorithm": p["clip"], "gradient_clip_val": 0.3 if p["clip"] == "norm" else 0.05}
    return options | {key: p[key] for key in OF_TRAINER if key in p}
