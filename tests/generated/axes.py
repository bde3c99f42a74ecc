"""Draws programs. A program is a flat dictionary of JSON values, in which a missing key means the simplest choice."""

import random

from lightning.pytorch.strategies import StrategyRegistry

import lightning_fed as fed
from lightning_fed.strategies import SHORT_NAMES
from lightning_fed.strategies.submodels.submodel import MaskedStrategy
from tests.generated.arguments import own_arguments
from tests.generated.callbacks import CONSTRAINTS, FACTORS, OWN_CALLBACKS
from tests.generated.data import SAMPLERS
from tests.generated.evaluation import EVALUATION
from tests.generated.hooks import HOOKS
from tests.generated.idioms import IDIOMS
from tests.generated.methods import MANUAL, METHODS
from tests.generated.parameter_groups import PARAMETER_GROUPS
from tests.generated.practices import PRACTICES
from tests.generated.problem import COUNTING
from tests.generated.recipes import RECIPES
from tests.generated.rewrites import REWRITES

HEADLINE = ("fedavg", "dfedsam", "econtrol", "modest")
ONE_STEP = ("econtrol", "dpsgd", "dsgt", "dproxsgt", "cdproxsgt", "beer")
ANY_TOPOLOGY = ("dfedsam", "dfedsam-mgs", "gossip", "dfedavg", "dpsgd", "choco", "dsgt")
LORA = ("fedit", "ffa-lora", "fedex-lora", "flexlora", "fedsa-lora")
CLUSTERED = ("ifca", "fedem", "fedrc", "fedgmm")
OWN_SECOND_PASS = ("dfedsam", "dfedsam-mgs", "mofedsam", "fedspeed", "fedgamma", "fedsmoo")
SHORTER = ("shorter_fit", "after_fit")  # a shorter fit saves at its end, or its program does afterwards
LENGTH_OF_FIT = ("cosine", "one_cycle")  # schedulers that read estimated_stepping_batches

# Arguments of the Trainer and of the strategies' base classes that no program varies, by reason.
NOT_DRAWN = {
    "needs a GPU or several machines": "accelerator num_nodes benchmark parallel_devices process_group_backend",
    "depends on the wall clock": "max_time timeout",
    "has no effect on a fit": "limit_test_batches limit_predict_batches default_root_dir",
    "is deprecated (tests/compat)": "compressor method",
    "needs an online service": "model_registry",
    "overrides or forbids most other drawn options": "fast_dev_run barebones",
    "takes a user's implementation of a Lightning interface": "plugins cluster_environment checkpoint_io",
    "is another way to pass the Trainer's precision": "precision_plugin",
    "starts processes, which the search reuses instead": "start_method",
    "needs failing ranks (tests/fault_tolerance)": "ping_timeout min_sites start_timeout",
}
# What privacy refuses. It is left out, so that most private programs train.
NOT_PRIVATE = {
    "privacy": "robust max_update_norm attack early_stopping",
    "sample_privacy": "sam two_optimizers random_hook reload_dataloaders_every_n_epochs stream sampler on_nonfinite",
    "both": "weighting weight_rule participation cohort_rule batchnorm",
    # No check before the first step can know that a program is going to write or unfreeze such weights.
    "refused when it happens": "teacher resets_teacher copies_to_target constraint thaws thaws_in_hook",
}
# The practices that are not drawn beside another choice. All but the last entry fail in plain Lightning too.
EXCLUDES = {
    **dict.fromkeys(("one_cycle", "sequential", "cyclic", "restarts", "reconfigures"), "adds_group"),
    "pruning": "leaves_gradients toggles extra_backward copies_to_target",
    "averaging": "starts_from_none swaps_layers",  # the average keeps the first layers, as in plain Lightning
    "swa": "reconfigures swaps_layers",  # the former drops its scheduler, unless the fit resumes
    "mean": "updates_mask initializes causal_mask observes_range seen_classes",
    "lookahead": "hooks_optimizer counts_in_hook",
    "clustered": "reinitializes",  # they refuse the first write, which cannot be known in advance
}


class Draw(dict):
    """A program while it is drawn."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng

    def maybe(self, key, probability, *values):
        if self.rng.random() < probability:
            self[key] = self.rng.choice(values or (True,))

    def flags(self, **probabilities):
        for key, probability in probabilities.items():
            self.maybe(key, probability)


def generator_for(seed, number, purpose="program"):
    return random.Random(f"{purpose} {seed} {number}")


def draw(seed, number):
    """The probabilities estimate what people use, and are raised so that options meet."""
    p = Draw(generator_for(seed, number))
    p["strategy"] = p.rng.choice(HEADLINE if p.rng.random() < 0.5 else sorted({*SHORT_NAMES} - {*HEADLINE}))
    for part in (draw_data, draw_rounds, draw_algorithm, draw_module, draw_trainer, draw_callbacks, draw_resuming):
        part(p)
    draw_plugins(p)
    draw_idioms(p)
    draw_hooks(p)
    p["rewrite"] = p.rng.choice(REWRITES)
    draw_evaluation(p)
    draw_methods(p)
    if "cohort_size" in p:
        p.maybe("cohort_size", 0.15, 1)  # so that a rank is often idle
    draw_practices(p)
    draw_argument(p)
    p.maybe("constraint", 0.04 * (p["strategy"] not in LORA), *CONSTRAINTS)  # whose frozen base must not change
    p.flags(skewed=0.25 * ("unequal" in p))  # from one minibatch to several accumulation windows
    draw_recipes(p)
    draw_privacy(p)
    draw_parameter_groups(p)
    p.flags(starts_epochs_once=0.5, updates_teacher=0.4 * ("teacher" in p))
    p.flags(noisy_update=0.05 * ("optimizer" not in p), state_at_start=0.03)
    # In plain Lightning too, these give NaN in bfloat16 or leave tensors in float32.
    needs_float32 = p.get("layer") == "orthogonal" or p.get("pruning") == "lottery" or "replaces_loss" in p
    p.maybe("precision", 0.2 * ("precision" in p and not needs_float32), "bf16-true")
    p.maybe("optimizer", 0.6 * (p.get("optimizer") == "counting"), *COUNTING)
    p.maybe("optimizer", 0.5 * (p.get("optimizer") == "lookahead"), "listed_lookahead")
    p.maybe("optimizer", 0.4 * (p.get("optimizer") == "lookahead"), "wrapped_counting")
    p.flags(shares_hooks=0.03)
    longer = ["grows", "batch_size"] * (p.get("scheduler") != "one_cycle")  # which overruns in plain Lightning too
    p.maybe("curriculum", 0.6 * ("reload_dataloaders_every_n_epochs" in p), "shrinks", "labels", *longer)
    p.flags(proximal=0.5 * (p["strategy"] in ("dsgt", "dproxsgt", "cdproxsgt")))
    p.flags(reports_training=0.5 * (p.get("save") == "validation"))  # an epoch's checkpoint holds no metric
    return dict(p)


def rarity(p):
    """Users of a rare method mostly keep its defaults."""
    return 1 if p["strategy"] in HEADLINE else 0.4


def draw_data(p):
    p.maybe("clients", 0.4, 3, 3, 5)
    p.maybe("data", 0.4, "loaders", "loaders", "unpartitioned")
    if p.get("data") != "unpartitioned":
        p.maybe("unequal", 0.75, *range(1, 100))
    p.flags(shuffle=0.75, drop_last=0.25, client_validation=0.15, datamodule=0.2)
    if "datamodule" in p:
        p.maybe("reload_dataloaders_every_n_epochs", 0.5, 1, 2)


def draw_rounds(p):
    rare = rarity(p)
    if p["strategy"] not in ONE_STEP:
        p.maybe("local_steps", 0.3, 1, 2, 3, 4)
        if "local_steps" not in p:
            p.maybe("local_epochs", 0.15, 2)
        p.maybe("rounds_per_epoch", (0.4 if "local_steps" in p else 0.06) * rare, 2, "pass")
        p.maybe("optimizer_state", 0.25 * rare, "keep", "keep", "reset")
    if p["strategy"] not in (*ONE_STEP, "modest"):
        p.maybe("per_client", 0.1 * rare, "work", "lr_scale")
    p.maybe("evaluate", 0.15, "both", "both", "clients", "personal")
    if p.get("evaluate") == "both" and "client_validation" in p:
        p.flags(cross_evaluate=0.5)
    p.maybe("own_parameters", 0.06 * rare, "*head.bias")
    p.maybe("rows_device", 0.05, "cpu")
    p.maybe("save_client_models", 0.08, False)
    p.maybe("on_nonfinite", 0.05 * rare, "drop")
    p.maybe("on_missing_state", 0.03, "restart")
    p.maybe("seed", 0.3, *range(1, 20))
    p.flags(log_clients=0.08, clock=0.3 if p["strategy"] == "modest" else 0.04)


def draw_algorithm(p):
    name, rare = p["strategy"], rarity(p)
    kind = StrategyRegistry[name]["strategy"]
    if issubclass(kind, fed.ServerStrategy) and not issubclass(kind, fed.AsynchronousStrategy):
        p.maybe("cohort_size", 0.5 if name in HEADLINE else 0.3, 2, 2, 3)
        if "cohort_size" not in p:
            p.maybe("cohort_fraction", 0.1, 0.6)
        if not {"cohort_size", "cohort_fraction"} & {*p}:
            p.flags(participation=0.08)
        p.maybe("weighting", 0.25 * rare, "uniform")
        p.maybe("server_optimizer", 0.3 * rare, "momentum", "adam")
        if "server_optimizer" in p:
            p.flags(server_scheduler=0.25)
        p.maybe("max_update_norm", 0.12 * rare, 0.1)
        if "weighting" in p:
            p.flags(robust=0.2)
        p.flags(attack=0.03 * rare)
    if name == "fedavg":
        p.maybe("mu", 0.2, 0.1)
    if name in ANY_TOPOLOGY:
        p.maybe("topology", 0.5, "complete", "star", "exponential")
    if name in ("dfedsam", "gossip"):
        p.maybe("gossip_steps", 0.3, 2, 4)
        p.maybe("max_update_norm", 0.08, 0.1)
        p.maybe("message_dtype", 0.04, "bf16")
        p.flags(participation=0.08, robust=0.04, attack=0.03)
    if name in ("econtrol", "fedecontrol"):
        p.maybe("compressor", 0.85, *["topk"] * 6, "sign", "randk", "quantize", "lowrank")
        p.maybe("error_feedback", 0.3, "ef", "ef21")
    if name == "modest":
        p.flags(aggregators=0.4, churn=0.3)


def draw_module(p):
    p.maybe("body", 0.45, "embedding", "convolution")
    p.flags(batchnorm=0.35, dropout=0.35, tied=0.1, metrics=0.25, log_train=0.6, random_hook=0.12, lazy_hook=0.12)
    p.maybe("encoder", 0.25, *["frozen"] if p["strategy"] in LORA else ["frozen", "unfrozen_later"])
    if "batchnorm" in p:
        p.maybe("float_buffers", 0.15 * rarity(p), "local")
    if p["strategy"] != "ffa-lora":  # which leaves only the second optimizer's parameters
        p.maybe("two_optimizers", 0.1, "together", "in_turn")
    p.maybe("optimizer", 0.65, "momentum", "momentum", "adam", "adamw", "adamw", "counting")
    p.maybe("scheduler", 0.55, *LENGTH_OF_FIT, "warm_up", "epochs", "epochs", "plateau")
    if p.get("scheduler") == "warm_up":
        p.maybe("schedule_by", 0.4, "client_steps")


def draw_trainer(p):
    if "two_optimizers" not in p:  # Lightning rejects these in manual optimization
        p.maybe("accumulate_grad_batches", 0.25, 2, 2, 3)
        p.maybe("clip", 0.3, "norm", "norm", "norm", "value")
    p.maybe("precision", 0.25, "32-true", "bf16-mixed")  # otherwise float64, where results can be compared closely
    p.maybe("limit_train_batches", 0.13, 2, 3, 0.5)
    if "limit_train_batches" not in p:
        p.maybe("overfit_batches", 0.04, 2)
    p.maybe("max_steps", 0.2, 4, 5, 7)
    p.maybe("max_epochs", 0.4, 2)
    p.maybe("num_sanity_val_steps", 0.4, 2, 2, -1)
    p.maybe("val_check_interval", 0.25, 2, 2, 3, 5, 0.5, 0.7)
    if p.get("scheduler") != "plateau":  # which needs a score in every epoch
        counts_steps = isinstance(p.get("val_check_interval"), int)
        p.maybe("check_val_every_n_epoch", 0.4 if counts_steps else 0.08, 2, *[None, None] * counts_steps)
    p.maybe("limit_val_batches", 0.08, 1)
    p.maybe("log_every_n_steps", 0.5, 1, 1, 2)
    p.maybe("inference_mode", 0.08, False)
    p.maybe("use_distributed_sampler", 0.04, False)
    p.maybe("enable_autolog_hparams", 0.02, False)
    p.maybe("profiler", 0.02, "simple")
    p.flags(enable_progress_bar=0.08, enable_model_summary=0.05, deterministic=0.04, detect_anomaly=0.01)
    if "batchnorm" in p:
        p.flags(sync_batchnorm=0.3)


def draw_callbacks(p):
    if p["strategy"] not in OWN_SECOND_PASS:
        p.maybe("sam", 0.15, "callback", "callback", "callback", "local_rule")
    p.flags(grokfast=0.12, early_stopping=0.18)
    if "early_stopping" in p:
        p.maybe("min_steps", 0.3, 5, 8)
        if "min_steps" not in p:
            p.maybe("min_epochs", 0.3, 2)
    every_second = [] if "two_optimizers" in p else ["ema_every_2"]  # which would never come due, also in Lightning
    p.maybe("averaging", 0.14, "ema", "ema", *every_second, "mean")
    p.flags(collapse=0.08, federation_monitor=0.12, sharpness_monitor=0.02, isolation=0.03, logger=0.3, best=0.2)
    if "logger" in p:
        p.flags(lr_monitor=0.4)


def draw_resuming(p):
    """Which checkpoint the fit resumes from; by default that of the first epoch's end."""
    p.maybe("save", 0.65, "step", "step", "step", "validation", "shorter_fit")
    if p.get("save") == "shorter_fit" and p.get("scheduler") in LENGTH_OF_FIT:
        p["save"] = "step"
    p.maybe("save_at", 0.75, *[2, 3, 4, 5] if p.get("save") == "step" else [1, 2])
    if p.get("save") == "step":  # on one rank, the checkpoint is saved after an exception before the next step
        p.maybe("fails", 0.25, "loaded", "announced")


def draw_plugins(p):
    """The rarer rules and callbacks, which the reference does not implement."""
    kind = StrategyRegistry[p["strategy"]]["strategy"]
    if issubclass(kind, fed.ServerStrategy) and "weighting" not in p:
        p.maybe("weight_rule", 0.1, "FedAU", "FedCE", "FedDisco", "FedNova", "IDA")
    if "participation" in p and issubclass(kind, fed.ServerStrategy):
        p.maybe("cohort_rule", 0.6, "curriculum", "stragglers", "dropped_stragglers")
    p.maybe("gradient_callback", 0.04, "orthogonal", "median")
    p.maybe("monitor", 0.06, "HealthMonitor", "GradientCoherence", "GradientWeightAlignment", "LocalLipschitz")


def draw_idioms(p):
    """Further ways to write the module, the loaders and the callbacks, in about half of the programs."""
    if p.rng.random() < 0.5:
        return
    p.flags(**dict.fromkeys(IDIOMS, 0.1))
    if "scheduler" in p or "two_optimizers" in p:
        p.pop("warm_up_by_hand", None)
    if p.get("clip") == "value":  # which fails without gradients, also in plain Lightning
        p.pop("skips", None)
    counts_steps = p["strategy"] not in ("fedavg", "dfedsam", "modest") or "weight_rule" in p
    if "two_optimizers" in p and counts_steps:  # then every optimizer must step, and a skip raises an error
        p.pop("skips", None)
    if p["strategy"] in LORA or p.get("two_optimizers") == "in_turn":  # an optimizer would be left without parameters
        p.pop("freezes", None)
    p.maybe("layer", 0.25, "layer_norm", "recurrent", "weight_norm", "spectral_norm")
    p.flags(param_groups=0.2, stream=0.25 * ("data" in p))
    p.maybe("augment", 0.2, True, "generator", "collate")
    if "stream" not in p and "overfit_batches" not in p:
        p.maybe("sampler", 0.3, "generator", "shared_generator", *SAMPLERS)
    if not {"averaging", "scheduler", "two_optimizers", "batchnorm"} & {*p}:
        p.flags(swa=0.3)
    if not {"averaging", "swa", "snapshot"} & {*p} and p["strategy"] not in LORA:  # these fail in plain Lightning
        p.maybe("pruning", 0.08, "masks", "lottery")
    if p["strategy"] in CLUSTERED:  # they refuse the first write, which cannot be known in advance
        for key in ("shrinks", "draws", "snapshot", "pruning", "swa"):
            p.pop(key, None)
    if issubclass(StrategyRegistry[p["strategy"]]["strategy"], fed.PersonalizedStrategy):
        p.maybe("new_clients", 0.3, 1)
        p.maybe("personalize_every", 0.3, "validation", "end", 2)
    if p.get("save") == "shorter_fit" and not {"averaging", "swa"} & {*p}:  # which replace the final weights
        p.maybe("save", 0.7, "after_fit")


def draw_hooks(p):
    """More of Lightning's interface, and other optimizers and loaders, in a third of the programs."""
    if p.rng.random() < 2 / 3:
        return
    p.flags(**dict.fromkeys((key for key in HOOKS if key != "factor"), 0.1))
    p.flags(**dict.fromkeys(OWN_CALLBACKS, 0.08))
    p.maybe("factor", 0.2, *FACTORS)
    p.maybe(p.rng.choice(["thaws", "thaws_in_hook"]), 0.7 * (p.get("encoder") == "unfrozen_later"))
    p.maybe("optimizer", 0.2, "rmsprop", "adagrad", "nesterov", "radam", "lookahead")
    if p.get("scheduler") in ("warm_up", "epochs") and "two_optimizers" not in p:
        p.maybe("frequency", 0.4, 2)
    if {"scheduler", "swa", "warm_up_by_hand"} & {*p}:
        p.pop("rate_by_epoch", None)
        p.pop("rate_by_step", None)
    if issubclass(StrategyRegistry[p["strategy"]]["strategy"], MaskedStrategy):  # refused within the first step
        p.pop("recomputes", None)
    if {"averaging", "swa"} & {*p}:  # which copy the module before its setup, also in plain Lightning
        p.pop("layer_in_setup", None)
    if {"two_optimizers", "freezes", "pruning", "tied", "scheduler", "swa"} & {*p} or p["strategy"] in LORA:
        p.pop("finetuning", None)


def draw_evaluation(p):
    """Other ways to validate, in a quarter of the programs."""
    if p.rng.random() < 0.25:
        p.flags(**dict.fromkeys(EVALUATION, 0.25), second_validation_set=0.4)
    if {"client_validation", "overfit_batches"} & {*p}:  # the latter limits the batches of each rank, as under DDP
        p.pop("second_validation_set", None)


def draw_methods(p):
    """Methods that the module implements itself, in a quarter of the programs, and irregular manual steps."""
    steps_freely = p["strategy"] in ("fedavg", "dfedsam", "modest", "gossip") and "weight_rule" not in p
    if p.get("two_optimizers") == "together" and steps_freely:
        p.maybe(p.rng.choice([*MANUAL]), 0.6)
    if p.rng.random() < 0.75:
        return
    p.flags(**dict.fromkeys(METHODS, 0.08))
    p.maybe("layer", 0.25, "attention", "instance_norm", "cumulative_norm", "orthogonal", "prelu")
    if p.get("layer") == "cumulative_norm":
        p.pop("swa", None)  # which does not support BatchNorm
    if p.get("layer") == "attention":
        p.pop("pruning", None)  # attention reads its output layer's weights without calling it, also in plain Lightning
    p.maybe("optimizer", 0.15, "adamax", "asgd", "foreach", *["fused"] * ("precision" not in p))  # AMP cannot clip it
    if p.get("scheduler") == "warm_up":
        p.maybe("scheduler", 0.7, "sequential", "cyclic", "restarts")
    if p["strategy"] in CLUSTERED:
        for key in ("restores_best", "reads_logs", "renorms", "writes_vector"):
            p.pop(key, None)
    if p["strategy"] == "fedins":  # which adds its pool to the head, so that an earlier copy no longer matches
        p.pop("averaged_model", None)


def draw_practices(p):
    """Less common parts of torch, torchmetrics and the Trainer, in a quarter of the programs."""
    if p.rng.random() < 0.75:
        return
    p.flags(**dict.fromkeys(PRACTICES, 0.07))
    if {"swa", "follows_loss"} <= {*p}:  # SWA takes only one scheduler
        p.pop("second_scheduler", None)
    remove_excluded(p)


def remove_excluded(p):
    present = {*p, *map(p.get, ("optimizer", "scheduler", "averaging")), "clustered" * (p["strategy"] in CLUSTERED)}
    for key in (key for cause in present & EXCLUDES.keys() for key in EXCLUDES[cause].split()):
        p.pop(key, None)


def draw_recipes(p):
    """Recipes from research code, in a fifth of the programs."""
    if p.rng.random() < 0.8:
        return
    p.flags(**dict.fromkeys(RECIPES, 0.1))
    remove_excluded(p)


def draw_parameter_groups(p):
    """Unusual parameters, groups and optimizers, in an eighth of the programs."""
    if p.rng.random() < 1 / 8:
        p.flags(**dict.fromkeys(PARAMETER_GROUPS, 0.25))
        p.maybe("optimizer", 0.3, "nadam", "adadelta", "adafactor")
    if p.get("optimizer") == "adafactor":  # which divides by a parameter's size once it has a gradient
        p.pop("empty_parameter", None)


def draw_argument(p):
    """Another value for one argument of the strategy's own class. The reference knows only the defaults."""
    entry = StrategyRegistry[p["strategy"]]
    arguments = own_arguments(entry["strategy"]).items()
    choices = [[name, value] for name, values in arguments if name not in entry["init_params"] for value in values]
    if "two_optimizers" in p:  # the program would make no optimizer for the frozen layers
        choices = [choice for choice in choices if choice not in (["trains", "*hidden*"], ["trains", "head"])]
    p.maybe("argument", (0.05 if p["strategy"] in HEADLINE else 0.4) * bool(choices), *choices)


def draw_privacy(p):
    if p["strategy"] in ("fedavg", "diloco"):
        p.maybe("privacy", 0.1, "fixed", "fixed", "poisson", "adaptive")
    if p["strategy"] in ("fedavg", "diloco", "gossip", "fedpeft", *LORA) and "privacy" not in p:
        p.flags(sample_privacy=0.1)
    for kind in {"privacy", "sample_privacy"} & {*p}:
        for key in " ".join(NOT_PRIVATE[each] for each in (kind, "both", "refused when it happens")).split():
            p.pop(key, None)
        if p.get("encoder") == "unfrozen_later":
            p["encoder"] = "frozen"
    if p.get("privacy") in ("poisson", "adaptive") and "cohort_fraction" not in p:
        p.setdefault("cohort_size", 2)
    if "sample_privacy" in p:  # this monitor reads training data, which is refused when it first measures
        p.pop("collapse", None)
