"""Reduced programs that once failed."""

from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import ModelPruning
from ranks import run_ranks
from torch.testing import assert_close

from lightning_fed.features.sharding.module import will_prune
from lightning_fed.federation.plan.sources.state import digest
from tests.generated.checks import Trial
from tests.generated.data import Stream
from tests.generated.fits import fit
from tests.generated.module import Classifier
from tests.generated.verdicts import Outcome

UNEQUAL = {"strategy": "fedavg", "clients": 3, "unequal": 15}  # with 2, 2 and 4 minibatches
BY_HAND = UNEQUAL | {"two_optimizers": "together"}
DIVIDES_BY_RATE = "scaffold", "dadao"
OWN_SCHEDULER_STEP = {"scheduler": "epochs", "rewritten": "optimizer_step"}
SAMPLED = {"strategy": "fedavg", "clients": 5, "cohort_size": 2, "max_epochs": 4, "seed": 3}  # client 0 trains late
CHOSEN = {"strategy": "fedavg", "unequal": 44, "participation": True, "resets_buffer": True, "scales_loss": True}
THAWING = {"encoder": "unfrozen_later", "unequal": 15, "save": "step", "save_at": 2}
STOPPED = {"strategy": "fedavg", "unequal": 80, "cohort_size": 2, "max_steps": 5, "save": "shorter_fit"}
SKIPS = {"strategy": "fedavg", "data": "loaders", "shuffle": True, "seed": 19, "skips": True}
FINE_TUNED_SAM = {"strategy": "fedavg", "accumulate_grad_batches": 3, "sam": "callback", "finetuning": True}
NEW_CLIENT = {"strategy": "fedper", "new_clients": 1, "ramp": True}
FINE_TUNED_TWICE = {"save": "shorter_fit", "personalize_every": "end", "ramp": True}
COUNTS_STEPS = {"accumulate_grad_batches": 2, "teacher": True, "updates_teacher": True}
COUNTS_BY_HAND = {"two_optimizers": "together", "teacher": True, "updates_teacher": True}
ONE_STEP_OF_FINE_TUNING = {"strategy": "fedloge", "limit_train_batches": 3, "new_clients": 1}
TWO_WRITERS = {"body": "convolution", "once_per_update": True, "constraint": "bound"}
STATIC_NORM = {"strategy": "heterofl", "batchnorm": True, "sync_batchnorm": True}
SHRINKING_DATA = {  # the scheduler requests the first epoch's loader, and the checkpoint is from within the third epoch
    **{"curriculum": "shrinks", "datamodule": True, "reload_dataloaders_every_n_epochs": 1, "scheduler": "cosine"},
    **{"unequal": 18, "skewed": True, "cohort_size": 2, "save": "step", "save_at": 5},
}
RATE_BY_HAND = {"two_optimizers": "together", "rate_by_loss": True}
PROGRAMS = {
    "a held-out client's frozen copy stays out of the model": (
        "moved",
        {"strategy": "fedper", "overfit_batches": 2, "new_clients": 1, "copies_to_target": True},
    ),
    "gradient tracking steps each client with the rate that its manual step has set": (
        "sites",
        RATE_BY_HAND | {"strategy": "dproxsgt"},
    ),
    "FedAMD says that a round without an optimizer step has trained nothing": (
        "runs",
        {"strategy": "fedamd", "seed": 14, "accumulate_grad_batches": 3, "stops_itself": True}
        | {"argument": ["anchors", 0.1]},
    ),
    "a phase finds a frozen parameter that pruning has renamed": (
        "runs",
        {"strategy": "fedrep", "encoder": "unfrozen_later", "resets_teacher": True, "pruning": "lottery"},
    ),
    "a site that has not stepped saves with the others": (
        "resumed_sites",
        {"strategy": "modest", "unequal": 11, "two_optimizers": "together", "accumulates": True, "save_at": 1},
    ),
    "the trials of DP-SGD do not change an optimizer's noise": (
        "resume",
        {"strategy": "fedavg", "dropout": True, "sample_privacy": True, "noisy_update": True},
    ),
    "HeteroFL measures synchronized statistics on whole minibatches": ("replicas", STATIC_NORM),
    "an average drops an observer's infinite start": (
        "runs",
        {"strategy": "dfedsam", "rounds_per_epoch": 2, "seed": 6, "participation": True}
        | {"averaging": "ema", "observes_range": True},
    ),
    "a site's check of step settings does not choose the next cohort": (
        "sites",
        {"strategy": "fedavg", "participation": True, "schedules_decay": True, "local_steps": 1},
    ),
    "a teacher's updates do not change the weights that pruning rewinds to": (
        "ranks",
        {"strategy": "fedavg", "seed": 3, "cohort_size": 2, "resets_teacher": True, "pruning": "lottery"},
    ),
    "DIMAT after a hook has removed a layer with buffers": ("runs", {"strategy": "dimat", "swaps_layers": True}),
    "DIMAT's synchronized statistics": ("replicas", STATIC_NORM | {"strategy": "dimat"}),
    "a sanity check does not round the loaded average": (
        "resume",
        {"strategy": "econtrol", "precision": "bf16-true", "num_sanity_val_steps": -1, "val_check_interval": 0.7}
        | {"averaging": "ema_every_2", "skewed": True},
    ),
    "DP-SGD stays vectorized in a phase with frozen parameters": (
        "resume",
        {"strategy": "fedsa-lora", "new_clients": 1, "sample_privacy": True},
    ),
    "optimizers that were set up again without frozen parameters": (
        "resume",
        {"strategy": "fedavg", "unequal": 52, "drop_last": True, "save_at": 2, "freezes_in_step": True}
        | {"reconfigures": True, "optimizer": "adam", "scheduler": "epochs"},
    ),
    "the head of a manual step whose schedule needs the length of the fit": (
        "runs",
        {"strategy": "ccvr", "two_optimizers": "together", "scheduler": "cosine", "snapshot": True},
    ),
    "integer buffers are combined before a resumed round is planned": (
        "resume",
        {"strategy": "modest", "counts_classes": True, "updates_in_step": True, "save": "step", "save_at": 2},
    ),
    "unfreezing between EControl's deferred steps": (
        "runs",
        {"strategy": "econtrol", "encoder": "unfrozen_later", "two_optimizers": "together", "thaws": True}
        | {"precision": "bf16-true", "layer": "prelu"},
    ),
    "workers load the first cohort of a rule": (
        "rewritten",
        {"strategy": "fedavg", "participation": True, "scheduler": "one_cycle", "rewrite": "workers"},
    ),
    "a cohort rule waits for the optimizers": (
        "resume",
        {"strategy": "fedavg", "unequal": 38, "participation": True, "scheduler": "one_cycle", "reads_moments": True},
    ),
    "EControl's model changes in every step, also with personal parameters": (
        "schedule",
        {"strategy": "econtrol", "own_parameters": "*head.bias", "accumulate_grad_batches": 3}
        | {"val_check_interval": 2, "early_stopping": True},
    ),
    "trying an optimizer draws no random numbers": (
        "vectorized",
        {"strategy": "fedavg", "draws": True, "noisy_update": True},
    ),
    "a mixture's extra passes install a hook once": (
        "resume",
        {"strategy": "fedrc", "lazy_hook": True, "save": "step"},
    ),
    "a hook's write spreads no iterated spectral norm": (
        "resume",
        {
            "strategy": "dfedsam",
            "layer": "spectral_norm",
            "draws": True,
            "snapshot": True,
            "save": "step",
            "save_at": 3,
        },
    ),
    "step logs before the padding of a private round": (
        "ranks",
        {
            "strategy": "fedavg",
            "unequal": 27,
            "drop_last": True,
            "cohort_size": 2,
            "log_train": True,
            "max_epochs": 2,
            "privacy": "poisson",
        },
    ),
    "candidates' losses use their own attributes": (
        "ranks",
        {"strategy": "fedavg", "participation": True, "tied": True, "baseline": True, "layer": "recurrent"},
    ),
    "FedLEx with an empty parameter": ("runs", {"strategy": "fedlex", "empty_parameter": True}),
    "step logs if every client skips the last step": (
        "ranks",
        {"strategy": "modest", "unequal": 71, "shuffle": True, "drop_last": True, "body": "embedding"}
        | {"log_train": True, "skips": True},
    ),
    "a dry run leaves a stream's generator alone": (
        "resume",
        {"strategy": "inco", "stream": True, "augment": "generator"},
    ),
    "a monitor leaves a stream's generator alone": (
        "observers",
        {"strategy": "fedavg", "stream": True, "augment": "generator", "collapse": True},
    ),
    "so does a strategy's pass": (
        "resume",
        {"strategy": "fedavg", "stream": True, "augment": "generator", "data": "loaders", "participation": True},
    ),
    "counting has read ahead in a stream with state": (
        "resume",
        {"strategy": "fedavg", "limit_train_batches": 2, "stream": True, "augment": "generator"},
    ),
    "a client skips all minibatches of a pass": (
        "runs",
        {"strategy": "fedsa", "data": "loaders", "unequal": 84, "skips": True, "sampler": "rotating"},
    ),
    "a callback's batch hook creates a resumed object": (
        "resume",
        {"strategy": "fedavg", "rewritten": "gets_tracker", "save": "step", "save_at": 2},
    ),
    "loaders share a generator": (
        "resume",
        {"strategy": "fedavg", "data": "loaders", "shuffle": True, "sampler": "shared_generator"},
    ),
    "loaders of two ranks share a generator": (
        "ranks",
        {"strategy": "fedavg", "data": "loaders", "shuffle": True, "sampler": "shared_generator", "clients": 2},
    ),
    "a pass seeds the dataset's generator": (
        "ranks",
        {"strategy": "fedavg", "weight_rule": "FedCE", "augment": "generator"},
    ),
    "a pass over a loader seeds it too": (
        "resume",
        {"strategy": "fedavg", "data": "loaders", "shuffle": True, "weight_rule": "FedCE", "augment": "generator"},
    ),
    "a pass finds the resumed state of a loader": (
        "resume",
        {
            "strategy": "diloco",
            "data": "loaders",
            "shuffle": True,
            "participation": True,
            "sampler": "generator",
            "augment": True,
        },
    ),
    "iterating a spectral norm for validation is no write": (
        "observers",
        {"strategy": "econtrol", "val_check_interval": 2, "layer": "spectral_norm", "constraint": "mask"},
    ),
    "a callback bounds sharded weights": ("sharded", {"strategy": "fedavg", "batchnorm": True, "constraint": "bound"}),
    "each fine-tuning starts from the client's counters": ("resume", {"strategy": "fedavg-ft", **FINE_TUNED_TWICE}),
    "a progress bar after the only full cohort": (
        "observers",
        {"strategy": "fedamd", "unequal": 6, "cohort_size": 2, "enable_progress_bar": True},
    ),
    "a second fit continues a stream's pass": (
        "rewritten",
        {"strategy": "econtrol", "stream": True, "data": "loaders", "unequal": 80, "rewrite": "second_fit"},
    ),
    "the saved head leaves out new clients": ("observers", NEW_CLIENT),
    "saved local buffers leave them out": ("observers", NEW_CLIENT | {"batchnorm": True, "float_buffers": "local"}),
    "SAM rewinds a late first write to weights": (
        "resume",
        {"strategy": "dfedsam", "overfit_batches": 2, "skips": True, "changes_minibatch": True, "quantizes": True},
    ),
    "a hook sees the next tensor rate": (
        "alone",
        {"strategy": "fedavg", "scheduler": "epochs", "tensor_rate": True, "uses_next_rate": True},
    ),
    "SAM rewinds a teacher beside a fine-tuning callback": ("alone", FINE_TUNED_SAM | {"teacher": True}),
    "SAM rewinds a target that a later step writes": ("alone", FINE_TUNED_SAM | {"copies_to_target": True}),
    "the ranks of one model draw the same noise": ("ranks", {"strategy": "econtrol", "noisy_update": True}),
    "on_train_start replaces a resumed object": ("resume", SAMPLED | {"state_at_start": True}),
    "a replaced storage is kept across a skipped step": ("resume", SKIPS | {"quantizes": True}),
    "FedFTG passes over a forward pass without gradients": ("runs", {"strategy": "fedftg", "pseudo_labels": True}),
    "a sharded parameter is also a buffer": ("sharded", {"strategy": "fedavg", "weight_as_buffer": True}),
    "two sharded parameters end the fit with one gradient": (
        "sharded",
        {"strategy": "fedavg", "max_steps": 4, "assigns_gradient": True},
    ),
    "a hook resets a counter that only the second site has advanced": (
        "sites",
        {"strategy": "fedavg", "seed": 16, "cohort_size": 1, "resets_counter": True},
    ),
    "synchronized BatchNorm on a last minibatch of one sample": (
        "replicas",
        {"strategy": "dfedsam", "clients": 5, "unequal": 57, "max_steps": 4, "batchnorm": True, "sync_batchnorm": True},
    ),
    "CCVR's pass leaves no optimizer toggled": (
        "resume",
        {"strategy": "ccvr", "two_optimizers": "in_turn", "argument": ["calibrate_every", "validation"]},
    ),
    "two sites equal their simulation": ("sites", {"strategy": "fedavg", "unequal": 41, "batchnorm": True}),
    "SAM weights each minibatch of a sharded client's window by its own share": (
        "sharded",
        {"strategy": "dfedsam", "data": "loaders", "accumulate_grad_batches": 3},
    ),
    "a step skips all minibatches of a client's E-step": (
        "runs",
        {"strategy": "fedem", "unequal": 38, "body": "embedding", "skips": True, "stream": True},
    ),
    "Poisson sampling leaves the first epoch's hooks their random numbers": (
        "ranks",
        {"strategy": "fedavg", "unequal": 41, "cohort_size": 2, "draws": True, "sample_privacy": True, "max_epochs": 2},
    ),
    "EarlyStopping forgets the score of a round that a shorter fit has cut": (
        "resume",
        STOPPED | {"drop_last": True, "val_check_interval": 0.5, "check_val_every_n_epoch": 2, "early_stopping": True},
    ),
    "the validation that a stopped fit repeats sees the mean of the teachers": (
        "resume",
        STOPPED | {"max_steps": 4, "val_check_interval": 2, "early_stopping": True, "averaged_model": True},
    ),
    **{
        f"{name} repeats a minibatch that the step changes": ("rewritten", {"rewrite": "in_place", **program})
        for name, program in {"FedEM": {"strategy": "fedem"}, "DIMAT": {"strategy": "dimat"}}.items()
    },
    "NAdam's scalar state keeps its precision": ("resume", {"strategy": "econtrol", "optimizer": "nadam"}),
    "a failure after an epoch hook has unfrozen a layer": (
        "resume",
        {"strategy": "fedavg", "local_steps": 1, "encoder": "unfrozen_later", "starts_epochs_once": True}
        | {"fails": "announced"},
    ),
    "a failure after an epoch hook has set a layer's slope": (
        "resume",
        {"strategy": "fedavg", "overfit_batches": 2, "schedules_slope": True, "starts_epochs_once": True}
        | {"save_at": 2, "fails": "loaded"},
    ),
    "a failure after a stream was reloaded": (
        "resume",
        {"strategy": "fedavg", "shuffle": True, "stream": True, "reload_dataloaders_every_n_epochs": 1}
        | {"limit_train_batches": 2, "save_at": 2, "fails": "loaded"},
    ),
    "FedCE measures a loss of shape [1]": ("runs", {"strategy": "fedavg", "weight_rule": "FedCE", "vector_loss": True}),
    "a hook ends an epoch while a request to stop waits for min_steps": (
        "alone",
        {"strategy": "fedavg", "data": "unpartitioned", "val_check_interval": 0.5, "early_stopping": True}
        | {"min_steps": 8, "ends_epoch": True},
    ),
    "spectral norms are settled once, also if a hook writes other buffers": (
        "resume",
        {"strategy": "fedavg", "layer": "spectral_norm", "schedules_buffer": True, "replaces_statistics": True},
    ),
    "under DP-SGD, a resumed loss couples samples": (
        "resume",
        {"strategy": "fedavg", "replaces_loss": True, "sample_privacy": True},
    ),
    "under DP-SGD, only a later client's samples are coupled": (
        "runs",
        {"strategy": "fedavg", "unequal": 2, "cohort_size": 1, "body": "embedding", "tied": True}
        | {"precision": "bf16-mixed", "branch": True, "sample_privacy": True},
    ),
    "the step skips a monitor's batch": (
        "resume",
        {"strategy": "fedavg", "data": "loaders", "body": "embedding", "sharpness_monitor": True}
        | {"skips": True, "stream": True},
    ),
    "pruning leaves no units to match": ("runs", {"strategy": "dimat", "pruning": "masks"}),
    "the choice of a cohort changes an attribute that no step has changed yet": (
        "resume",
        {"strategy": "fedavg", "participation": True, "overfit_batches": 2, "keeps_replaced": True},
    ),
    "under SAM, a client initializes weights in its first step after resuming": (
        "resume",
        {"strategy": "fedavg", "seed": 15, "cohort_size": 3, "accumulate_grad_batches": 2}
        | {"sam": "callback", "initializes": True},
    ),
    "Grokfast's state of pruned parameters outlasts the optimizer": (
        "alone",
        {"strategy": "fedavg", "grokfast": True, "pruning": "masks", "reconfigures": True},
    ),
    "the median's estimate ends with the optimizer": (
        "alone",
        {"strategy": "fedavg", "gradient_callback": "median", "own_backward": True, "reconfigures": True},
    ),
    "SAM repeats a minibatch of one sample from earlier in the window": (
        "resume",
        {"strategy": "econtrol", "clients": 5, "unequal": 30, "batchnorm": True}
        | {"accumulate_grad_batches": 2, "sam": "callback"},
    ),
    "a minibatch that was read for a round before which the epoch ends": (
        "resume",
        {"strategy": "econtrol", "data": "loaders", "save_at": 2, "ends_epoch": True},
    ),
    "freezing before a resumed fit looks for channels": (
        "resume",
        {"strategy": "heterofl", "freezes": True},
    ),
    "an unfrozen layer that cannot be narrowed": (
        "resume",
        {"strategy": "heterofl", "encoder": "frozen", "finetuning": True, "layer": "orthogonal", "save_at": 2},
    ),
    "the head after attention, if the step needs its scheduler": (
        "runs",
        {"strategy": "ccvr", "scheduler": "cosine", "reads_rate": True, "layer": "attention"},
    ),
    "scores within the round after a shorter fit's fine-tuning": (
        "resume",
        {"strategy": "fedetf", "val_check_interval": 2, "save": "shorter_fit"},
    ),
    "labels that are counted in a resumed round, under IsolationCheck": (
        "resume",
        {"strategy": "fedetf", "clients": 3, "unequal": 67, "cohort_size": 2, "accumulate_grad_batches": 2}
        | {"max_epochs": 2, "isolation": True, "save": "step", "save_at": 2, "weight_rule": "FedDisco"},
    ),
    "the trial of a callback beside transformers' registries": ("runs", {"strategy": "fedit", "constraint": "bound"}),
    "a hyperparameter that a small client's short last window changes": (
        "ranks",
        UNEQUAL | {"skewed": True, "unequal": 10, "accumulate_grad_batches": 2, "decays_in_update": True},
    ),
    "an average of the head, whose bias the strategy trains": (
        "resume",
        {"strategy": "fedpeft", "body": "embedding", "averaged_model": True},
    ),
    "a callback that masks weights before each step": ("apart", UNEQUAL | {"constraint": "mask"}),
    "a callback that bounds weights after each step": ("apart", UNEQUAL | {"constraint": "bound"}),
    "a callback that bounds the weights of one client per rank": (
        "ranks",
        {"strategy": "gossip", "clients": 2, "constraint": "bound"},
    ),
    "a schedule by client steps in a round that Poisson sampling has padded": (
        "runs",
        {"strategy": "fedavg", "cohort_size": 1, "schedule_by": "client_steps", "privacy": "poisson"},
    ),
    "asynchronous clients that keep their models, on two ranks": ("ranks", {"strategy": "fedbuff", "evaluate": "both"}),
    "EControl with personalized parameters": ("reference", {"strategy": "econtrol", "own_parameters": "*head.bias"}),
    "weight averaging with an auxiliary module": ("runs", {"strategy": "pfedgate", "batchnorm": 1, "averaging": "ema"}),
    "reloading after resuming": (
        "resume",
        {"strategy": "dpsgd", "clients": 5, "data": "loaders", "unequal": 28, "drop_last": True}
        | {"reload_dataloaders_every_n_epochs": 2},
    ),
    "a monitor of rows that grow": (
        "runs",
        {"strategy": "gossip", "encoder": "unfrozen_later", "federation_monitor": True},
    ),
    "evaluation of clients within an epoch": (
        "runs",
        {"strategy": "modest", "unequal": 28, "local_steps": 1, "rounds_per_epoch": "pass", "optimizer": "adam"}
        | {"optimizer_state": "keep", "evaluate": "clients", "val_check_interval": 3, "federation_monitor": True},
    ),
    "reloading after resuming, with an early setup of the data": (
        "resume",
        {"strategy": "fedavg", "data": "loaders", "reload_dataloaders_every_n_epochs": 2, "local_steps": 2}
        | {"rounds_per_epoch": "pass", "scheduler": "cosine"},
    ),
    "the server's moments of an unfrozen layer": (
        "reference",
        {"strategy": "fedavg", "server_optimizer": "adam", "encoder": "unfrozen_later"},
    ),
    "a compressor's state per layer": (
        "runs",
        {"strategy": "econtrol", "compressor": "lowrank", "encoder": "unfrozen_later"},
    ),
    "a hook that the server's pass installs": ("best", {"strategy": "fedftg", "lazy_hook": True, "best": True}),
    "a reload within the resumed epoch": (
        "resume",
        {"strategy": "fedavg", "data": "loaders", "shuffle": True, "reload_dataloaders_every_n_epochs": 1}
        | {"scheduler": "cosine", "accumulate_grad_batches": 2, "save": "step", "save_at": 3},
    ),
    "validation while min_epochs delays a stop": (
        "schedule",
        {"strategy": "modest", "unequal": 57, "local_epochs": 2, "val_check_interval": 2}
        | {"early_stopping": True, "min_epochs": 2},
    ),
    "metrics of a padded replica": ("replicas", {"strategy": "fedavg", "unequal": 36, "metrics": True}),
    "a hook that the evaluation of clients installs": (
        "ranks",
        {"strategy": "fedavg", "evaluate": "both", "lazy_hook": True, "num_sanity_val_steps": 2},
    ),
    "a reloaded loader starts a new pass": (
        "reference",
        {"strategy": "econtrol", "data": "loaders", "unequal": 18, "reload_dataloaders_every_n_epochs": 1},
    ),
    "weight averaging with FedIns's pool": ("resume", {"strategy": "fedins", "batchnorm": True, "averaging": "ema"}),
    "evaluation of idle clients": ("observers", {"strategy": "fedavg", "evaluate": "both", "cohort_size": 3}),
    "a fit that ends before any upload": ("runs", {"strategy": "fedasmu", "unequal": 56, "max_steps": 4}),
    "misaligned minibatches": ("ahead", {"strategy": "fedavg", "unequal": 96, "precision": "32-true"}),
    "HeteroFL narrows an unfrozen layer": ("resume", {"strategy": "heterofl", "encoder": "unfrozen_later"}),
    "FedRep trains an unfrozen layer": ("resume", {"strategy": "fedrep", "encoder": "unfrozen_later", "save_at": 3}),
    "the server runs a step that toggles": ("runs", {"strategy": "fedftg", "two_optimizers": "in_turn"}),
    "HyperFL resumes after unfreezing": ("resume", {"strategy": "hyperfl", "encoder": "unfrozen_later", "save_at": 2}),
    "pFedGate resumes after unfreezing": (
        "resume",
        {"strategy": "pfedgate", "encoder": "unfrozen_later", "save_at": 2},
    ),
    "min_steps is reached within the first epoch": (
        "schedule",
        {"strategy": "fedrep", "clients": 3, "data": "unpartitioned", "local_epochs": 2, "val_check_interval": 2}
        | {"early_stopping": True, "min_steps": 8, "server_optimizer": "adam", "optimizer": "adamw"},
    ),
    "Grokfast with EControl's deferred steps": (
        "ranks",
        {"strategy": "econtrol", "two_optimizers": "together", "grokfast": True},
    ),
    "a phase freezes the toggled optimizer": ("resume", {"strategy": "fedrep", "two_optimizers": "in_turn"}),
    "CO2 ends before its first update": ("runs", {"strategy": "co2", "unequal": 61, "max_steps": 4}),
    "a rank that is idle in the first manual step": (
        "ranks",
        {"strategy": "fedavg", "clients": 3, "cohort_size": 2, "batchnorm": True, "two_optimizers": "in_turn"}
        | {"max_steps": 11, "scheduler": "warm_up"},
    ),
    "FedEx-LoRA resumes a cut round": ("resume", {"strategy": "fedex-lora", "max_steps": 7, "save": "shorter_fit"}),
    "fine-tuning keeps the loaders' positions": (
        "observers",
        {"strategy": "fedavg-ft", "data": "loaders", "shuffle": 1},
    ),
    "resuming within fine-tuning, with the loader's own generator": (
        "resume",
        {"strategy": "fedavg-ft", "data": "loaders", "shuffle": True, "sampler": "generator"}
        | {"save": "step", "save_at": 5},
    ),
    "fine-tuning updates no weight average": ("observers", {"strategy": "fedavg-ft", "averaging": "ema_every_2"}),
    "a resumed IsolationCheck with nothing left to compare": (
        "resume",
        {"strategy": "fedbuff", "clients": 3, "overfit_batches": 2, "max_epochs": 2, "isolation": True},
    ),
    "the teacher of a client that has not trained": ("resume", {"strategy": "modest", "teacher": True}),
    "an average is swapped with teachers": (
        "observers",
        {"strategy": "fedavg", "averaging": "ema", "teacher": 1},
    ),
    "a pruned teacher": ("runs", {"strategy": "fedavg", "teacher": True, "pruning": True}),
    "pruning ends vectorizing": ("vectorized", {"strategy": "fedavg", "pruning": True}),
    "hooks draw the same numbers after an epoch's end": ("resume", {"strategy": "fedavg", "draws": True}),
    "and after its last step": ("resume", {"strategy": "dfedsam", "draws": True, "save": "step", "save_at": 3}),
    "validation leaves the hooks' random numbers": ("observers", {"strategy": "fedavg", "draws": True}),
    "an epoch hook replaces a snapshot": ("alone", {"strategy": "fedavg", "snapshot": True}),
    "resuming with a replaced snapshot": ("resume", {"strategy": "fedavg", "snapshot": True}),
    "a loss that a step creates": ("resume", {"strategy": "fedavg", "lazy_loss": True, "save": "step", "save_at": 2}),
    "monitors change no attribute": ("observers", {"strategy": "fedavg", "sharpness_monitor": True, "baseline": True}),
    "a counted stream is loaded twice on resume": (
        "resume",
        {"strategy": "fedavg", "stream": 1, "shuffle": 1, "limit_train_batches": 2}
        | {"reload_dataloaders_every_n_epochs": 1},
    ),
    "pruning ranks the consensus model": (
        "observers",
        {"strategy": "fedavg", "rounds_per_epoch": 2, "body": "convolution", "random_hook": True, "pruning": "masks"},
    ),
    "EarlyStopping's last round is saved after the fit": (
        "resume",
        {"strategy": "fedavg", "unequal": 48, "max_epochs": 2, "val_check_interval": 0.7, "early_stopping": True}
        | {"save": "after_fit"},
    ),
    "skipped minibatches, and prototypes": ("runs", {"strategy": "fedproto", "skips": True}),
    "skipped minibatches, and a mixture": ("runs", {"strategy": "fedgmm", "skips": True}),
    "an epoch hook within a round of phases": ("runs", {"strategy": "ditto", "max_steps": 2, "shrinks": True}),
    "clients of a fit that froze a layer": ("evaluated", {"strategy": "fedavg", "evaluate": "both", "freezes": True}),
    "spectral norms within the first round": (
        "resume",
        {"strategy": "fedcompass", "save": "step", "layer": "spectral_norm"},
    ),
    "an idle rank gets a hook's rate": ("ranks", {"strategy": "fedavg", "unequal": 35, "warm_up_by_hand": 1}),
    "clients step from the same rate": ("ranks", {"strategy": "dsgt", "warm_up_by_hand": True}),
    "a skip on two ranks, with hooks": ("ranks", {"strategy": "fedavg", "skips": True, "scales_gradients": True}),
    "HeteroFL's search keeps spectral norms": ("resume", {"strategy": "heterofl", "layer": "spectral_norm"}),
    "MoDeST simulates anew after unfreezing": (
        "runs",
        {"strategy": "modest", "rounds_per_epoch": 2, "seed": 2, "clock": True, "aggregators": True}
        | {"encoder": "unfrozen_later"},
    ),
    "SAM rewinds no other client's teacher": (
        "alone",
        {"strategy": "fedavg", "accumulate_grad_batches": 2, "sam": "callback", "teacher": True},
    ),
    "max_steps after a fit that ended with its epoch": (
        "resume",
        {"strategy": "fedavg", "max_steps": 5, "max_epochs": 2, "save": "after_fit"},
    ),
    "a hook resets the teacher after resuming": ("resume", {"strategy": "fedavg", "resets_teacher": True}),
    "a rate that is set after a short window": (
        "ranks",
        {"strategy": "fedavg", "unequal": 3, "accumulate_grad_batches": 2, "warm_up_by_hand": True},
    ),
    "EControl's hooks follow the step": ("alone", {"strategy": "econtrol", "clamps": True, "teacher": True}),
    "also under manual optimization": (
        "alone",
        {"strategy": "econtrol", "clamps": True, "two_optimizers": "together", "scheduler": "cosine"},
    ),
    "and write into the one model once": ("ranks", {"strategy": "econtrol", "clamps": True}),
    "also within a window": ("ranks", {"strategy": "econtrol", "accumulate_grad_batches": 2, "clamps": True}),
    "augmentation while a cohort is chosen": (
        "resume",
        {"strategy": "fedavg", "unequal": 60, "shuffle": True, "participation": True, "body": "embedding"}
        | {"lazy_hook": True, "layer": "layer_norm", "augment": True},
    ),
    "unfreezing after pruning": ("runs", {"strategy": "fedrep", "encoder": "unfrozen_later", "pruning": "lottery"}),
    "a rank that is idle in one phase": (
        "ranks",
        {"strategy": "hyperfl", "clients": 3, "local_steps": 2, "warm_up_by_hand": True, "new_clients": 1},
    ),
    "pruned sub-models": ("runs", {"strategy": "dynamic-reduction", "pruning": True}),
    "choosing a cohort changes no attribute": ("resume", {"strategy": "fedavg", "participation": True, "baseline": 1}),
    "choosing a cluster changes no attribute": ("ranks", {"strategy": "ifca", "baseline": True}),
    "a write reaches clients that are under way": ("resume", {"strategy": "fedbuff", "shrinks": True}),
    "a lazily created loss beside metrics": ("resume", {"strategy": "fedavg", "metrics": True, "lazy_loss": True}),
    "an auxiliary module in a stopped fit": (
        "resume",
        {"strategy": "hyperfl", "max_steps": 5, "save": "after_fit", "shrinks": True},
    ),
    "a step that is loaded ahead": ("ranks", {"strategy": "modest", "unequal": 56, "draws": True, "augment": True}),
    "a callback draws on two ranks": ("ranks", {"strategy": "fedavg", "factor": "random", "augment": True}),
    "a callback draws after resuming": ("resume", {"strategy": "fedavg", "factor": "random", "save": "step"}),
    "SWA with FedIns's pool": ("resume", {"strategy": "fedins", "layer": "weight_norm", "swa": True}),
    "pFedGate with weight normalization": ("resume", {"strategy": "pfedgate", "layer": "weight_norm"}),
    "evaluating clients after a snapshot": ("evaluated", {"strategy": "fedavg", "evaluate": "both", "snapshot": True}),
    "a metric for each validation loader": (
        "alone",
        {"strategy": "fedavg", "metric_per_loader": True, "second_validation_set": True},
    ),
    "validation resets a training metric": (
        "resume",
        {"strategy": "fedavg", "reports_training": True, "save": "validation"},
    ),
    "the leader's validation reports a training metric": ("tolerant", {"strategy": "fedavg", "reports_training": True}),
    **{
        f"labels that were counted in an earlier pass, {options}": (
            "resume",
            {"strategy": "fedavg", "data": "loaders", "drop_last": True, "weight_rule": "FedDisco", **options}
            | {"sampler": "reshuffling"},
        )
        for options in ({}, {"datamodule": True, "reload_dataloaders_every_n_epochs": 2, "max_epochs": 5})
    },
    "a client was saved by another rank than its home": (
        "resumed_ranks",
        {"strategy": "fedavg", "clients": 5, "cohort_size": 2, "save": "step", "save_at": 5, "replaces_loss": True},
    ),
    "a fraction of data that has shrunk": (
        "resume",
        {"strategy": "fedavg", "drop_last": True, "datamodule": True, "reload_dataloaders_every_n_epochs": 1}
        | {"limit_train_batches": 0.5, "curriculum": "shrinks"},
    ),
    "a weight average that lacks the pool of a copied head": (
        "evaluated",
        {"strategy": "fedins", "averaging": "ema", "snapshot": True, "max_epochs": 2, "best": True},
    ),
    "a hook writes before a second fit": ("rewritten", {"strategy": "fedavg", "draws": True, "rewrite": "second_fit"}),
    "evaluating clients before the fit": (
        "rewritten",
        {"strategy": "fedavg", "evaluate": "both", "rewrite": "validates_first"},
    ),
    "a skipped minibatch in the choice of a cohort": ("runs", {"strategy": "fedavg", "participation": 1, "skips": 1}),
    "a step unfreezes after its forward pass": (
        "alone",
        {"strategy": "fedavg", "encoder": "unfrozen_later", "thaws": 1},
    ),
    "a sharded wrapper's inner counter": ("sharded", {"strategy": "fedavg", "optimizer": "wrapped_counting"}),
    "a callback writes before the module, under EControl": ("alone", TWO_WRITERS | {"strategy": "econtrol"}),
    "hooks call other hooks": ("alone", {"strategy": "fedavg", "shares_hooks": True}),
    "hooks call other hooks while an optimizer counts": (
        "alone",
        {"strategy": "fedavg", "optimizer": "counting_group", "shares_hooks": True},
    ),
    "hooks call other hooks at sites": ("sites", {"strategy": "fedavg", "shares_hooks": True}),
    "the same with one client": ("alone", TWO_WRITERS | {"strategy": "fedavg", "clients": 1}),
    "optimizers in a wrapper's list": ("vectorized", {"strategy": "fedavg", "optimizer": "listed_lookahead"}),
    "a callback's teacher beside fine-tuning": (
        "alone",
        {"strategy": "fedavg", "teacher": True, "finetuning": True, "updates_teacher": True},
    ),
    "a wrapped optimizer of a large model": ("ahead", {"strategy": "fedavg", "optimizer": "lookahead"}),
    **{
        f"only the first cohort is full, {options}": (
            "schedule",
            {"strategy": "fedamd", "unequal": 59, "cohort_size": 3, **options},
        )
        for options in ({}, {"rounds_per_epoch": 2}, {"val_check_interval": 0.7}, {"val_check_interval": 3})
    },
    "a manual step unfreezes under SAM": (
        "resume",
        {"strategy": "dfedsam", "encoder": "unfrozen_later", "two_optimizers": "together", "thaws": True},
    ),
    "one sample in a client's own loader": (
        "runs",
        {"strategy": "fedavg", "data": "loaders", "unequal": 77, "batchnorm": True},
    ),
    "a small client's last accumulation window": ("apart", BY_HAND | {"accumulates": True, "unequal": 11}),
    "a rate that decays at the last minibatch": ("apart", UNEQUAL | {"decays_at_last_batch": True}),
    "the same on an idle rank": ("ranks", BY_HAND | {"decays_at_last_batch": True, "scheduler": "epochs"}),
    "irregular steps on an idle rank": ("ranks", BY_HAND | {"critic": True, "scheduler": "warm_up", "max_steps": 8}),
    "a rate that steps set while a rank is idle": ("ranks", UNEQUAL | {"decays_in_step": 1, "weight_rule": "FedNova"}),
    "freezing while a rank is idle": ("ranks", UNEQUAL | {"freezes_in_step": True, "batchnorm": True}),
    "unused gradients of a client that is sampled twice": (
        "ranks",
        {"strategy": "fedavg", "two_optimizers": "together", "accumulates": True, "cohort_size": 2}
        | {"local_steps": 3, "rounds_per_epoch": 2},
    ),
    "the epoch's length in a pass that chooses the cohort": (
        "resume",
        UNEQUAL | {"participation": True, "ramps": True, "data": "loaders", "save": "step"},
    ),
    **{
        f"a shared stream that one client reads further, saved at {where}": (
            "resume",
            {"strategy": "fedavg", "clients": 3, "shuffle": True, "drop_last": True, "stream": True}
            | {"per_client": "work", "save_at": 2, **save},
        )
        for where, save in {"an epoch's end": {}, "a step": {"save": "step"}}.items()
    },
    "spectral norms of generated weights": ("resume", {"strategy": "hyperfl", "layer": "spectral_norm"}),
    "spectral norms of written weights": (
        "resume",
        {"strategy": "fedavg", "evaluate": "both", "cohort_size": 2, "layer": "spectral_norm", "shrinks": True},
    ),
    "logging after a hook has ended the epoch": (
        "observers",
        {"strategy": "fedavg", "sam": "callback", "ends_epoch": 1},
    ),
    "a hook's rate for one vectorized client": ("moved", {"strategy": "fedavg", "clients": 3, "rate_by_step": True}),
    "new optimizers for an auxiliary module": ("resume", {"strategy": "pfedgate", "save_at": 2, "reconfigures": True}),
    "a timeline after written weights": ("resume", {"strategy": "fedasmu", "save": "step", "draws": True}),
    "a module that is frozen while it is saved": (
        "resume",
        {"strategy": "fedavg", "save": "validation", "freezes_for_validation": True},
    ),
    "an average on a rank whose clients have not trained": (
        "ranks",
        {"strategy": "fedbuff", "local_epochs": 2, "max_steps": 4, "stream": True, "averaged_model": True},
    ),
    "a pass over the data after a hook has ended the epoch": ("runs", {"strategy": "fedproto", "ends_epoch": True}),
    "validation after resuming at the last step of a sampled epoch": (
        "resume",
        {"strategy": "modest", "unequal": 37, "val_check_interval": 0.5, "save": "step", "save_at": 3},
    ),
    "a skipped minibatch before a hook's write, under SAM": (
        "ranks",
        {"strategy": "dfedsam", "data": "loaders", "unequal": 21, "shuffle": True, "seed": 11}
        | {"accumulate_grad_batches": 2, "skips": True, "clamps": True},
    ),
    "narrowed layers that are frozen later": ("resume", {"strategy": "heterofl", "freezes": True, "save_at": 2}),
    "FedLoGe when one rank unfreezes first": (
        "ranks",
        {"strategy": "fedloge", "cohort_size": 1, "encoder": "unfrozen_later", "thaws": True},
    ),
    "validation within phases of different lengths": (
        "schedule",
        {"strategy": "fedavg-ft", "local_epochs": 2, "val_check_interval": 0.7},
    ),
    "spectral norms and validation between two rounds": (
        "observers",
        {"strategy": "fedavg", "rounds_per_epoch": 2, "val_check_interval": 0.5, "layer": "spectral_norm"},
    ),
    "a schedule over chosen cohorts and a long fine-tuning": (
        "runs",
        {"strategy": "fedavg-ft", "participation": True, "scheduler": "one_cycle", "argument": ["finetune_epochs", 2]},
    ),
    "a curriculum that admits a second client in the last round of a check": (
        "runs",
        {"strategy": "fedavg", "participation": True, "isolation": True, "cohort_rule": "curriculum", "max_epochs": 4},
    ),
    "the export of an idle client, beside others that have changed a frozen parameter": (
        "later",
        {"strategy": "fedsa-lora", "clients": 5, "cohort_size": 2, "body": "convolution", "renorms": True},
    ),
    "a curriculum beside a held-out client": (
        "resume",
        {"strategy": "fedetf", "unequal": 45, "participation": True, "cohort_rule": "curriculum", "new_clients": 1}
        | {"ramp": True, "layer": "recurrent"},
    ),
    "the head of a step that skips the first minibatch": (
        "runs",
        {"strategy": "fedins", "clients": 5, "unequal": 14, "shuffle": True, "skips": True, "snapshot": True}
        | {"scheduler": "epochs"},
    ),
    **{
        f"an epoch hook's reset of the optimizer ({check})": (
            check,
            {"strategy": "gossip", "optimizer": "adam", "optimizer_state": "keep", "resets_optimizer": True},
        )
        for check in ("apart", "resume", "ranks", "vectorized")
    },
    "Grokfast outlasts a reset of the optimizer": (
        "alone",
        {"strategy": "fedavg", "optimizer": "momentum", "grokfast": True, "resets_optimizer": True},
    ),
    **{
        f"{key} at the end of an epoch that max_steps={steps - 2} has cut short": (
            "resume",
            {"strategy": "fedavg", "max_steps": steps, "save": "shorter_fit", key: True},
        )
        for key in ("replaces_loss", "replaces_statistics")
        for steps in (4, 7)
    },
    "a held-out client's average": ("observers", {"strategy": "pfedgate", "new_clients": 1, "averaged_model": True}),
    "kept gradients of a client that has its own rank": (
        "ranks",
        {"strategy": "fedrep", "clients": 3, "local_steps": 1, "optimizer": "lookahead", "keeps_gradients": True},
    ),
    "a hook after the schedulers": ("alone", {"strategy": "fedavg", "uses_next_rate": True, "scheduler": "warm_up"}),
    "a hook after the epoch's scheduler": ("alone", {"strategy": "fedavg", "uses_next_rate": 1, "scheduler": "epochs"}),
    "the same with an idle rank": ("ranks", UNEQUAL | {"uses_next_rate": True, "scheduler": "warm_up"}),
    "a progress bar that computes metrics": (
        "ranks",
        {"strategy": "fedavg", "metrics": 1, "enable_progress_bar": True, "training_metric": 1},
    ),
    "resuming after an epoch that a hook has ended": (
        "resume",
        {"strategy": "fedavg", "unequal": 17, "cohort_size": 2, "accumulate_grad_batches": 3, "ends_epoch": True}
        | {"save": "step", "save_at": 2},
    ),
    "a hook during fine-tuning": ("rewritten", {"strategy": "fedavg-ft", "scheduler": "epochs", "rewrite": "hooks"}),
    "a wrapped optimizer under BaseFinetuning": (
        "resume",
        {"strategy": "fedavg", "finetuning": True, "optimizer": "lookahead"},
    ),
    "TorchScript": ("alone", {"strategy": "fedavg", "layer": "scripted", "sam": "callback"}),
    "TorchScript that assigns a buffer": ("apart", {"strategy": "fedavg", "layer": "scripted_scale", "unequal": 15}),
    "the same, vectorized": ("vectorized", {"strategy": "fedavg", "layer": "scripted_scale"}),
    "a layer that the strategy unfreezes": (
        "resume",
        {"strategy": "fedpeft", "encoder": "frozen", "save": "after_fit"},
    ),
    "an epoch that ends within a phase": ("runs", {"strategy": "hyperfl", "data": "loaders", "ends_epoch": True}),
    "the clients' values of steps and epochs": (
        "alone",
        {"strategy": "fedavg", "evaluate": "clients", "logger": True, "logs_steps": True},
    ),
    "a client that installed a hook and moves between ranks": (
        "ranks",
        {"strategy": "fedavg", "rounds_per_epoch": 2, "cohort_fraction": 0.6, "max_epochs": 6}
        | {"lazy_hook": "scales_once"},
    ),
    "a hook that an idle client installs after the fit": (
        "evaluated",
        {"strategy": "fedavg", "clients": 3, "evaluate": "both", "cohort_size": 2, "lazy_hook": True},
    ),
    "an epoch that ends while a client is bound": (
        "resume",
        {"strategy": "econtrol", "averaging": "ema", "best": True, "monitor": "GradientWeightAlignment"}
        | {"snapshot": True, "ends_epoch": True},
    ),
    "a short window during fine-tuning": (
        "rewritten",
        {"strategy": "fedavg-ft", "unequal": 48, "scheduler": "warm_up", "accumulate_grad_batches": 3}
        | {"rewrite": "optimizer_step"},
    ),
    "a reset after resuming": ("resume", {"strategy": "modest", "save": "shorter_fit", "carries": True}),
    "Grokfast with new optimizers": ("alone", {"strategy": "fedavg", "grokfast": True, "reconfigures": True}),
    "a step that writes into EControl's one model": (
        "alone",
        {"strategy": "econtrol", "sam": "callback", "renorms": 1},
    ),
    "a hook that not the first client installs": (
        "ranks",
        {"strategy": "fedavg", "drop_last": True, "random_hook": True, "lazy_hook": True, "skips": True},
    ),
    "a reset while the first client is idle": (
        "ranks",
        {"strategy": "modest", "evaluate": "both", "churn": True, "carries": True},
    ),
    "unfreezing after the forward pass under EControl": (
        "alone",
        {"strategy": "econtrol", "encoder": "unfrozen_later", "thaws": True, "optimizer": "foreach"},
    ),
    "BatchNorm that is frozen during a fit with HeteroFL": (
        "resume",
        {"strategy": "heterofl", "clients": 3, "batchnorm": True, "freezes_in_step": True},
    ),
    "random numbers of an epoch hook after reloading and resuming": (
        "resume",
        {"strategy": "fedavg", "reload_dataloaders_every_n_epochs": 1, "save": "after_fit", "draws": True},
    ),
    "SAM in the step that unfreezes a layer and changes other state": (
        "alone",
        {"strategy": "fedavg", "encoder": "unfrozen_later", "sam": "callback", "thaws": True}
        | {"ramp": True, "baseline": True, "batchnorm": True, "renorms": True},
    ),
    "a boolean buffer of clients that first train after resuming": (
        "resume",
        {"strategy": "fedavg", "cohort_size": 2, "initializes": True},
    ),
    "extra state that starts as an attribute of the class": ("resume", {"strategy": "modest", "extra_state": True}),
    "state that the hooks of EControl's one step change": ("alone", {"strategy": "econtrol", "updates_in_step": True}),
    "the same on other ranks": ("moved", {"strategy": "econtrol", "drops_gradients": True, "clips_by_history": True}),
    "a hook after a short last window": ("apart", UNEQUAL | {"accumulate_grad_batches": 3, "once_per_update": True}),
    "an average that the module saves, with untrained clients": ("moved", SAMPLED | {"saves_average": True}),
    "a reset of an integer buffer while the first client is idle": ("ranks", SAMPLED | {"resets_counter": True}),
    "a reset of an unsaved buffer after resuming": ("resume", {"strategy": "fedavg", "resets_buffer": True}),
    "a cohort that is chosen after that reset": ("resume", CHOSEN | {"save": "validation"}),
    "torch's step hook under EControl": ("alone", {"strategy": "econtrol", "counts_in_hook": True}),
    "logs of EControl's one step": (
        "resume",
        {"strategy": "econtrol", "max_epochs": 2, "save": "step", "save_at": 5, "logs_in_hooks": True},
    ),
    "buffers of personal models": ("runs", {"strategy": "ditto", "resets_counter": True, "schedules_buffer": True}),
    "buffers of clusters": ("runs", {"strategy": "ifca", "schedules_buffer": True}),
    "a monitor beside a frozen parameter that steps change": (
        "observers",
        {"strategy": "fedavg", "monitor": "HealthMonitor", "multiplier": True},
    ),
    "SAM after a step that wrote weights once": (
        "resume",
        {"strategy": "dfedsam", "accumulate_grad_batches": 2, "uses_next_rate": True, "initializes": True},
    ),
    "SAM and a parameter outside the optimizer": ("alone", {"strategy": "fedavg", "sam": "callback", "unheld": True}),
    "the same in a graph": ("traced", {"strategy": "dfedsam", "unheld": True}),
    "manual schedulers in steps that only pad a private round": (
        "resume",
        {"strategy": "fedavg", "unequal": 57, "local_epochs": 2, "two_optimizers": "together", "scheduler": "cosine"}
        | {"save": "step", "save_at": 5, "privacy": "poisson", "cohort_size": 2},
    ),
    **{
        f"SAM repeats an uneven window under synchronized BatchNorm, {check}": (
            check,
            {"strategy": "dfedsam", "unequal": 46, "accumulate_grad_batches": 3}
            | {"batchnorm": True, "sync_batchnorm": True},
        )
        for check in ("replicas", "sharded")
    },
    "clipping by value without gradients": ("runs", {"strategy": "fedetf", "clip": "value", "drops_gradients": True}),
    **{
        f"{check} with {key}": (check, {"strategy": "fedavg", **options})
        for check, key, options in [
            ("resumed_replicas", "a queue", {"queue": True, "seen_classes": True}),
            ("resumed_replicas", "their own statistics", {"evaluate": "both", "batchnorm": True, "metrics": True}),
            ("resumed_replicas", "a stopped fit", {"queue": True, "max_steps": 6, "save": "shorter_fit"}),
            (
                "resumed_sites",
                "an idle site's average",
                {"cohort_size": 1, "averaged_model": True, "constraint": "mask"},
            ),
            ("resumed_sites", "an average", {"drop_last": True, "save": "step", "save_at": 4, "averaged_model": True}),
            ("resumed_replicas", "MoDeST's buffers", {"strategy": "modest", "observes_range": True}),
            ("resumed_replicas", "a server's stale buffers", {"strategy": "fedbuff", "queue": True}),
            ("resumed_sites", "their own rates", {"reads_rate": True, "rate_by_loss": True}),
            ("resumed_sites", "rates that divide", {"strategy": "scaffold", "save": "step", "rate_by_loss": True}),
            ("resumed_replicas", "a mixture's weights", {"strategy": "fedgmm", "batchnorm": True, "save_at": 2}),
            ("resumed_replicas", "prototypes", {"strategy": "fedproto", "batchnorm": True, "save_at": 2}),
            ("resumed_sites", "a curriculum", SHRINKING_DATA),
            ("resumed_sites", "a curriculum and privacy", SHRINKING_DATA | {"privacy": "fixed"}),
        ]
    },
    "a site outside the cohort validates an empty training metric": (
        "sites",
        {"strategy": "fedavg", "cohort_size": 1, "reports_training": True},
    ),
    "a client's own rate in the proximal step": ("moved", {"strategy": "dproxsgt", "rate_by_loss": 1, "proximal": 1}),
    "a client's own rate under gradient tracking": ("ranks", {"strategy": "dsgt", "rate_by_loss": True}),
    "a mask with infinite entries at an asynchronous server": ("ranks", {"strategy": "fedbuff", "causal_mask": True}),
    "the same under pairwise gossip": ("runs", {"strategy": "ad-psgd", "causal_mask": True}),
    "a hook that writes within SAM's window": (
        "alone",
        {"strategy": "fedavg", "accumulate_grad_batches": 2, "sam": "callback", "updates_mask": True, "clamps": True},
    ),
    "a data module that renews its loaders' generators": (
        "observers",
        {"strategy": "fedavg", "data": "loaders", "shuffle": True, "datamodule": True, "sampler": "generator"}
        | {"reload_dataloaders_every_n_epochs": 2},
    ),
    **{
        f"{name}: {key} within a round, {check}": (check, THAWING | {"strategy": name, key: True, **options})
        for name, key, check, options in [
            ("hyperfl", "thaws", "ranks", {}),
            ("pfedgate", "thaws", "ranks", {}),
            ("dynamic-reduction", "thaws", "ranks", {"random_hook": True}),
            ("heterofl", "thaws", "resume", {}),
            ("heterofl", "thaws_in_hook", "resume", {}),
        ]
    },
    "FedCE with a client that skips all its minibatches": (
        "runs",
        {"strategy": "fedavg", "clients": 5, "data": "loaders", "unequal": 78, "shuffle": True, "drop_last": True}
        | {"weight_rule": "FedCE", "skips": True, "limit_train_batches": 0.5},
    ),
    "FedIns resumes with a copy of its head": ("resume", {"strategy": "fedins", "snapshot": True}),
    "the head of a step that reads its rate": ("runs", {"strategy": "fedrep", "snapshot": True, "reads_rate": True}),
    "FedIns's head, if the step reads its rate": ("runs", {"strategy": "fedins", "snapshot": True, "reads_rate": True}),
    "a step replaces the optimizer's state": ("apart", UNEQUAL | {"replaces_state": True, "optimizer": "adam"}),
    "a small teacher of a layer that the strategy freezes": (
        "runs",
        {"strategy": "fedpeft", "argument": ["trains", "*hidden*"], "body": "embedding"}
        | {"resets_teacher": True, "reinitializes": True},
    ),
    "validation by steps after a shorter fit's fine-tuning": (
        "resume",
        {"strategy": "fedetf", "val_check_interval": 5, "check_val_every_n_epoch": None, "save": "shorter_fit"},
    ),
    "FedIns resumes without a layer that a hook has removed": ("resume", {"strategy": "fedins", "swaps_layers": True}),
    "HeteroFL resumes with a layer that a hook has added": ("resume", {"strategy": "heterofl", "swaps_layers": True}),
    "a frozen scalar beside a large base": ("alone", {"strategy": "fedavg", "large_base": True, "multiplier": True}),
    "start hooks see the epoch whose end follows": (
        "resume",
        {"strategy": "fedavg", "local_steps": 1, "save": "step", "freezes": True, "writes_vector": True},
    ),
    "tracking steps a layer that was unfrozen within the window": (
        "ranks",
        {"strategy": "beer", "clients": 3, "encoder": "unfrozen_later", "optimizer": "fused"}
        | {"accumulate_grad_batches": 3, "skips": True, "thaws": True},
    ),
    "clusters accept a write to a teacher": (
        "resume",
        {"strategy": "fedgmm", "resets_teacher": True, "finetuning": True},
    ),
    "the buffers of a replaced layer": ("resume", UNEQUAL | {"replaces_loss": True, "save": "step", "save_at": 5}),
    "a replaced buffer keeps its values": ("alone", {"strategy": "fedavg", "keeps_replaced": True}),
    "unfreezing beside a scripted layer": (
        "alone",
        {"strategy": "fedavg", "layer": "scripted", "encoder": "unfrozen_later"},
    ),
    "a replaced loss beside a snapshot": ("resume", {"strategy": "fedavg", "snapshot": True, "replaces_loss": True}),
    "a frozen vector beside an adapter's base": ("resume", {"strategy": "fedex-lora", "copies_to_target": True}),
    "a pass leaves the rate unchanged": (
        "ranks",
        {"strategy": "fedavg", "weight_rule": "FedCE", "decays_in_step": True},
    ),
    "unfreezing needs no collective": (
        "ranks",
        {"strategy": "econtrol", "compressor": "lowrank", "encoder": "unfrozen_later", "thaws_in_hook": True},
    ),
    "so does a monitor": ("observers", {"strategy": "fedavg", "monitor": "GradientCoherence", "decays_in_step": True}),
    "a difference in rounding between ranks is no hook's write": (
        "ranks",
        {"strategy": "dfedsam", "topology": "star", "body": "convolution", "layer": "spectral_norm"}
        | {"adapts": True, "restores_best": True, "skewed": True},
    ),
    "SAM remembers that steps write weights when one unfreezes a layer": (
        "alone",
        {"strategy": "fedavg", "encoder": "unfrozen_later", "sam": "callback", "thaws": True, "perturbs": True},
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize(("check", "program"), PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_that_once_failed(worker, check, program):
    verdict = worker.check(program, [check])[check]
    assert verdict.outcome == "right", verdict


def test_co2_refuses_a_server_optimizer(in_tmp_path):
    verdicts = Trial({"strategy": "co2", "server_optimizer": "momentum"}, ["runs"], None).verdicts()
    assert verdicts["runs"].outcome == "refused" and "server_lr" in verdicts["runs"].kind


@pytest.mark.integration
def test_fine_tuning_warns_that_it_counts_as_steps(in_tmp_path):
    for p, warns in (({"scheduler": "one_cycle"}, True), ({"max_steps": 4}, True), ({"scheduler": "epochs"}, False)):
        heard = Trial({"strategy": "fedavg-ft", **p}, ["runs"], None).run.warnings
        assert any("Fine-tuning counts as steps" in text for text in heard) == warns


@pytest.mark.integration
def test_resuming_a_stopped_fit_warns_about_the_modules_own_entries(in_tmp_path):
    p = {"strategy": "fedavg", "max_steps": 7, "save": "shorter_fit", "own_state": True}
    assert "own entries" in Trial(p, ["resume"], None).verdicts()["resume"].kind


@pytest.mark.integration
@pytest.mark.parametrize("options", [{"unequal": 72}, {"accumulate_grad_batches": 3, "max_steps": 7}])
def test_a_late_client_refuses_ida_before_the_first_step(options, in_tmp_path):
    verdict = Trial({"strategy": "fedbuff", "weight_rule": "IDA", **options}, ["runs"], None).verdicts()["runs"]
    assert verdict.outcome == "refused" and "needs synchronous rounds" in verdict.kind


@pytest.mark.integration
def test_ida_is_not_refused_for_a_round_that_max_steps_prevents(in_tmp_path):
    p = {"strategy": "fedbuff", "unequal": 72, "weight_rule": "IDA", "max_epochs": 30, "max_steps": 4}
    assert Trial(p, ["runs"], None).verdicts()["runs"].outcome == "right"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("idiom", "warns"), [("teacher", True), ("stream", True), ("collects", False), ("metrics", False)]
)
def test_fine_tuning_warns_that_it_changes_the_modules_state(idiom, warns, in_tmp_path):
    heard = Trial({"strategy": "fedavg-ft", idiom: True}, ["runs"], None).run.warnings
    assert any("Fine-tuning also" in text for text in heard) == warns


@pytest.mark.integration
def test_a_limit_that_is_rounded_to_whole_rounds_says_so(in_tmp_path):
    p = {"strategy": "fedavg", "local_steps": 2, "rounds_per_epoch": 3, "limit_train_batches": 3, "max_epochs": 1}
    run = Trial(p, ["runs"], None).run
    assert run.global_step == 2 and any("limited to 3 minibatches, but takes 2" in text for text in run.warnings)


@pytest.mark.integration
def test_labels_of_a_stream_without_a_length_are_counted(in_tmp_path):
    def check(trainer, data, record):
        assert trainer.strategy.label_counts.sum(dim=1).tolist() == [20] * 4

    fit({"strategy": "ggeur", "local_steps": 2, "stream": True, "data": "loaders"}, then=check)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "words"),
    [
        ({"strategy": "fedavg", "gathers": True}, "warns of a collective"),
        (UNEQUAL | {"ends_epoch": 1}, "returns -1"),
        ({"strategy": "fedavg", "shuffle": True, "two_optimizers": "together", "skips": True}, "depends on the ranks"),
    ],
)
def test_two_ranks_say_what_they_cannot_do(worker, program, words):
    assert words in " ".join(worker.check(program, ["ranks"])["ranks"])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "words", "warns"),
    [
        ({"keeps_gradients": True, "branch": True}, "optimizer_zero_grad keeps", True),
        ({"keeps_gradients": True}, "optimizer_zero_grad keeps", False),
        ({"encoder": "unfrozen_later", "thaws": True, "skips": True}, "Only some clients have frozen", True),
        *(
            (UNEQUAL | THAWING | {key: True}, "Only some clients have frozen", False)
            for key in ("thaws", "thaws_in_hook", "freezes_in_step", "toggles")
        ),
        ({"decays_in_step": True, "skips": True}, "Clients end a step", True),
        ({"rate_by_loss": True}, "Clients end a step", True),
        (RATE_BY_HAND, "Clients end a step", True),
        (RATE_BY_HAND | {"sam": "callback"}, "Clients end a step", True),
        (
            {"clients": 5, "data": "loaders", "unequal": 46, "shuffle": True, "participation": True}
            | {"body": "convolution", "skips": True, "sampler": "generator"},
            "PowerOfChoice ranks some clients last",
            True,
        ),
        (COUNTS_STEPS | {"unequal": 68}, "while this client was idle", True),
        (COUNTS_STEPS, "while this client was idle", False),
        (COUNTS_BY_HAND | {"skips": True}, "while this client was idle", True),
        (COUNTS_BY_HAND | {"unequal": 68}, "while this client was idle", False),
        (UNEQUAL | {"decays_in_step": True}, "Clients end a step", False),
        *(
            (BY_HAND | {key: True, "sam": "callback"}, "Clients end a step", False)
            for key in ("decays_in_step", "decays_at_last_batch")
        ),
        ({"teacher": True, "cohort_size": 2}, "keeps its own 'teacher.", True),
        ({"rewritten": "reloads_weights", "extra_state": True, "unequal": 32}, "instead of their own count", True),
        ({"rewritten": "reloads_weights", "extra_state": True}, "instead of their own count", False),
        ({"strategy": "ccvr", "swa": True}, "a weight average replaces it", True),
        ({"strategy": "ccvr", "averaging": "ema"}, "a weight average replaces it", True),
        ({"strategy": "ccvr", "shrinks": True, "argument": ["calibrate_every", 1]}, "changed by a hook", True),
        ({"strategy": "ccvr", "shrinks": True}, "CCVR", False),
        ({"strategy": "ditto", "shrinks": True}, "only Ditto's global model", True),
        ({"strategy": "ditto", "encoder": "unfrozen_later", "averaging": "ema"}, "only Ditto's global model", False),
        *(
            ({"strategy": name, "shrinks": True}, "in which clients differ", True)
            for name in ("gossip", "fedper", "local")
        ),
        *(({"strategy": name, "shrinks": True}, "in which clients differ", False) for name in ("fedavg", "econtrol")),
        ({"strategy": "gossip", "averaging": "ema"}, "in which clients differ", False),
        ({"strategy": "gossip", "observes_range": True, "participation": True}, "is infinite, as at", True),
        ({"strategy": "gossip", "observes_range": True, "causal_mask": True}, "is infinite, as at", False),
        ({"strategy": "hyperfl", "teacher": True, "new_clients": 1}, "Fine-tuning also changes", True),
        ({"strategy": "fedavg-ft", "clips_by_history": True}, "Fine-tuning also changes", True),
        ({"strategy": "fedavg-ft", "collects": True}, "Fine-tuning also changes", False),
        *(
            ({"strategy": "fedavg-ft", key: True}, "Fine-tuning counts", True)
            for key in ("rate_by_step", "reads_logs", "decays_in_step", "decays_in_update", "ramps")
        ),
        ({"strategy": "fedper", "new_clients": 1, "factor": "ramp"}, "Fine-tuning counts", True),
        (ONE_STEP_OF_FINE_TUNING | {"factor": "ramp"}, "Fine-tuning counts", True),
        (ONE_STEP_OF_FINE_TUNING | {"scheduler": "epochs"}, "Fine-tuning counts", False),
        ({"strategy": "fedper", "rate_by_step": True}, "Fine-tuning counts", False),
        ({"strategy": "fedavg-ft", "scheduler": "epochs", "log_train": True}, "Fine-tuning counts", False),
        (NEW_CLIENT, "Fine-tuning also continues", True),
        (NEW_CLIENT | {"personalize_every": "end"}, "Fine-tuning also continues", False),
        (UNEQUAL | {"decays_at_last_batch": True}, "sets different learning rates", False),
        ({"teacher": True}, "keeps its own", False),
        *(
            ({"strategy": name, "resets_teacher": True}, "gives all clients the same", name != "fedavg")
            for name in ("fedper", "local", "fedavg")
        ),
        ({"strategy": "fedper", "teacher": True}, "gives all clients the same", False),
        *(({"strategy": name, "rate_by_loss": True}, "at different learning rates", True) for name in DIVIDES_BY_RATE),
        *(({"strategy": name, "rate_by_step": True}, "at different learning rates", False) for name in DIVIDES_BY_RATE),
        ({"rate_by_loss": True}, "at different learning rates", False),
        ({"rewritten": "second_fit", "snapshot": True}, "a new federation starts", True),
        ({"rewritten": "second_fit", "teacher": True}, "a new federation starts", False),
        (OWN_SCHEDULER_STEP | {"uses_next_rate": True}, "before the scheduler's step", True),
        (OWN_SCHEDULER_STEP | {"clamps": True, "projects": True}, "before the scheduler's step", False),
        ({"scheduler": "epochs", "uses_next_rate": True}, "before the scheduler's step", False),
        ({"keeps_gradients": True, "assigns_gradient": True}, "keeps gradients of zeros", True),
        ({"strategy": "local", "batchnorm": True, "reinitializes": True}, "reaches no client", True),
        ({"strategy": "local", "batchnorm": True, "shrinks": True}, "reaches no client", False),
        ({"shadow": True, "cohort_size": 2}, "keeps its own", False),
        ({"teacher": True, "unequal": 80}, "unweighted mean", True),
        ({"strategy": "econtrol", "optimizer": "adamw", "unused_parameter": True}, "still shrinks it", True),
        ({"strategy": "econtrol", "optimizer": "adamw", "empty_parameter": True}, "still shrinks it", False),
        ({"strategy": "econtrol", "unused_parameter": True}, "still shrinks it", False),
        ({"strategy": "fedlex", "max_epochs": 1}, "is untrained", True),
        ({"strategy": "fedlex", "max_epochs": 2}, "is untrained", False),
        ({"sampler": "rotating", "reload_dataloaders_every_n_epochs": 1}, "order may repeat", True),
        ({"sampler": "subset", "reload_dataloaders_every_n_epochs": 1}, "order may repeat", False),
        ({"strategy": "ditto", "rate_by_step": True}, "personal models also count", True),
        ({"strategy": "ditto", "scheduler": "warm_up"}, "personal models also count", True),
        ({"strategy": "ditto", "scheduler": "epochs"}, "personal models also count", False),
        ({"strategy": "econtrol", "skips": True}, "counts as zero", True),
        ({"strategy": "local", "scheduler": "plateau"}, "equal to separate fits", True),
        ({"strategy": "local", "scheduler": "warm_up", "unequal": 80}, "equal to separate fits", True),
        ({"strategy": "local", "scheduler": "warm_up"}, "equal to separate fits", False),
        ({"strategy": "local", "scheduler": "epochs", "unequal": 80}, "equal to separate fits", False),
    ],
)
def test_a_warning_comes_only_where_it_applies(program, words, warns, in_tmp_path):
    assert any(words in text for text in fit({"strategy": "fedavg", **program}).warnings) == warns


@pytest.mark.integration
@pytest.mark.parametrize(("left_out", "warns"), [("", True), ("factor", False), ("participation", False)])
def test_a_resumed_choice_by_losses_warns_of_a_callbacks_factor(left_out, warns, in_tmp_path):
    p = {"strategy": "fedavg", "seed": 7, "participation": True, "factor": "random"}
    p.pop(left_out, None)
    resumed = fit(p, resume=fit(p, saves=True).saved.path)
    assert any("before a batch hook set ['factor']" in text for text in resumed.warnings) == warns


@pytest.mark.integration
def test_sites_warn_if_their_copies_of_one_model_drift_apart(worker):
    verdict = worker.check({"strategy": "econtrol", "shuffle": True, "initializes": True}, ["sites"])["sites"]
    assert verdict.outcome == "skipped" and "ranks drift apart" in verdict.kind


def test_an_optimizer_of_layers_that_the_strategy_freezes_is_explained(in_tmp_path):
    class TwoOptimizers(Classifier):
        def configure_optimizers(self):
            return torch.optim.SGD([each for each in self.net.hidden.parameters() if each.requires_grad])

    with mock.patch("tests.generated.module.Classifier", TwoOptimizers), pytest.raises(Outcome, match="freeze layers"):
        fit({"strategy": "fedins"})


@pytest.mark.integration
def test_a_step_with_masked_weights_cannot_unfreeze_before_its_forward_pass(in_tmp_path):
    class Unfreezing(Classifier):
        def forward(self, x):
            self.net.encoder.requires_grad_(self.global_step > 0)
            return super().forward(x)

    with mock.patch("tests.generated.module.Classifier", Unfreezing), pytest.raises(Outcome, match="substitutes of"):
        fit({"strategy": "heterofl", "encoder": "unfrozen_later"})


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"two_optimizers": "together"}])
def test_a_step_does_not_unfreeze_what_a_phase_keeps_fixed(options, in_tmp_path):
    program = {"strategy": "fedrep", **options}
    assert_close(fit(program | {"enables_gradients": True}).weights, fit(program).weights, rtol=0, atol=0)


@pytest.mark.integration
@pytest.mark.parametrize(
    "p",
    [
        {"unequal": 86, "decays_in_step": True},
        {"unequal": 11, "decays_in_update": True},
        {"unequal": 11, "decays_in_update": True, "scheduler": "one_cycle"},
        {"strategy": "modest", "freezes_in_step": True},
    ],
)
def test_unequal_sites_warn_of_what_steps_set(worker, p):
    verdict = worker.check({"strategy": "fedavg", **p}, ["sites"])["sites"]
    assert verdict.outcome == "skipped" and "Steps set the learning rate" in verdict.kind


@pytest.mark.integration
@pytest.mark.parametrize("check", ["sites", "tolerant_sites"])
def test_a_step_stops_an_idle_site_too(worker, check):
    verdict = worker.check({"strategy": "modest", "stops_itself": True}, [check])[check]
    assert verdict.outcome == "skipped" and "stops at the end of the round" in verdict.kind, verdict


@pytest.mark.integration
def test_ranks_stop_together_if_one_has_only_clients_at_their_last_minibatch(worker):
    p = {"strategy": "fedavg", "unequal": 91, "drop_last": True, "decays_at_last_batch": True, "stops_itself": True}
    verdict = worker.check(p, ["ranks"])["ranks"]
    assert verdict.outcome == "right", verdict


@pytest.mark.integration
def test_sharding_refuses_pruning_before_the_first_step(worker):
    verdict = worker.check({"strategy": "fedavg", "pruning": "masks"}, ["sharded"])["sharded"]
    assert verdict.kind == "sharding refuses it", verdict


def test_sharding_accepts_a_pruning_schedule_that_starts_after_the_fit():
    callback = ModelPruning("l1_unstructured", amount=lambda epoch: 0.5 if epoch == 3 else None)
    assert will_prune(callback, 4) and not will_prune(callback, 3)


def drifts(key, folder):
    p = {"strategy": "fedavg", "devices": 2, "ranks_per_client": 2, key: True}
    return any("differ within a client" in text for text in fit(p, records=False, folder=folder).warnings)


@pytest.mark.integration
@pytest.mark.parametrize(("key", "warns"), [("noisy_update", False), ("initializes", True)])
def test_replicas_add_the_same_noise_and_report_other_differences(key, warns, tmp_path):
    assert run_ranks(2, drifts, key, tmp_path)[0] == warns


@pytest.mark.integration
def test_an_epoch_that_ends_while_a_site_is_idle_is_explained(worker):
    verdict = worker.check({"strategy": "modest", "ends_epoch": True}, ["sites"])["sites"]
    assert "another rank has no minibatch left" in verdict.detail, verdict


@pytest.mark.parametrize("sampler", ["rotating", "by_epoch"])
def test_resuming_a_reloaded_loader_warns_of_its_state(sampler, in_tmp_path):
    p = {"strategy": "fedavg", "data": "loaders", "sampler": sampler, "reload_dataloaders_every_n_epochs": 1}
    resumed = fit(p, resume=fit(p, saves=True).saved.path)
    assert any("Resuming is not exact" in text for text in resumed.warnings) == (sampler == "rotating")


def test_a_continued_fit_warns_that_fine_tuning_has_read_its_stream(in_tmp_path):
    shorter = fit(p := {"strategy": "fedetf", "stream": True, "save": "shorter_fit", "max_epochs": 1}, saves=True)
    resumed = fit(p | {"max_epochs": 2}, resume=shorter.saved.path)
    assert [any("also consumes" in text for text in run.warnings) for run in (shorter, resumed)] == [False, True]


def test_the_state_of_a_deeply_wrapped_stream_is_noticed():
    stream = Stream(files := [1, 2], False)
    for _ in range(8):
        stream = Stream(stream, False)
    before = digest(stream)
    files.reverse()
    assert digest(stream) != before


def test_a_split_sampler_counts_its_passes_after_the_last_index(in_tmp_path):
    steps = fit({"strategy": "fedavg", "sampler": "rotating"}).steps
    assert steps[1, 0, "3"].x[3:].equal(steps[0, 0, "3"].x[:5])  # the last three samples now come first


@pytest.mark.integration
@pytest.mark.parametrize(
    ("check", "program", "words"),
    [
        ("sharded", {"strategy": "fedavg", "hooks_gradients": True}, "A gradient hook"),
        ("sites", {"strategy": "fedrep", "evaluate": "both"}, "Each site evaluates"),
        ("tolerant", {"strategy": "modest", "scheduler": "epochs", "uses_next_rate": True}, "before the scheduler's"),
        ("tolerant", {"strategy": "fedavg", "unequal": 64, "cohort_size": 2, "ramps": True}, "epoch's length"),
        ("sharded", {"strategy": "fedavg", "rate_by_loss": True}, "The ranks of a client have different"),
        ("replicas", STATIC_NORM | {"data": "loaders"}, "statistics are measured"),
        ("replicas", STATIC_NORM | {"strategy": "dimat", "data": "loaders"}, "statistics are measured"),
        ("masked", {"strategy": "fednova", "unequal": 13, "rate_by_loss": True}, "ranks drift apart"),
    ],
)
def test_a_difference_on_several_ranks_gets_a_warning(worker, check, program, words):
    verdict = worker.check(program, [check])[check]
    assert verdict.outcome == "skipped" and words in verdict.kind, verdict


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [{}, {"scales_gradients": True}, {"clients_per_step": 2}, {"sam": "callback"}, {"sample_privacy": True}]
)
def test_freezing_all_that_the_strategy_trains_keeps_the_weights_and_warns(options, in_tmp_path):
    program = {"strategy": "fedpeft", "freezes": True, "argument": ["trains", "*hidden*"], **options}
    run = fit(program, records=False)
    assert_close(run.weights, fit(program | {"max_epochs": 1}, records=False).weights)
    assert any("so its steps update none" in text for text in run.warnings)


@pytest.mark.parametrize("writer", ["swa", "shrinks"])
def test_a_save_in_an_unfinished_round_does_not_hide_the_final_writes(writer, in_tmp_path):
    p = {"strategy": "fedetf", "accumulate_grad_batches": 2, "max_steps": 5, "save": "step", "save_at": 5, writer: True}
    assert_close(fit(p, saves=True).weights, fit(p).weights, rtol=0, atol=0)


@pytest.mark.integration
def test_a_sharded_recurrent_layer_does_not_hide_the_error_of_a_step(worker):
    verdict = worker.check({"strategy": "fedavg", "layer": "recurrent", "averages_early": True}, ["sharded"])["sharded"]
    assert verdict.outcome == "skipped" and "explains a limit of sharding" in verdict.kind, verdict


@pytest.mark.integration
def test_a_sharded_step_that_reads_the_optimizers_state_gets_a_warning(worker):
    verdict = worker.check({"strategy": "fedavg", "optimizer": "adamw", "reads_moments": True}, ["sharded"])["sharded"]
    assert verdict.outcome == "skipped" and "warned" in verdict.kind, verdict


@pytest.mark.integration
@pytest.mark.parametrize(("evaluate", "outcome"), [("both", "skipped"), ("personal", "right")])
def test_sites_warn_that_the_global_model_has_their_own_buffers(evaluate, outcome, worker):
    p = {"strategy": "network-lasso", "evaluate": evaluate, "batchnorm": True, "client_validation": True}
    verdict = worker.check(p, ["sites"])["sites"]
    assert verdict.outcome == outcome and (outcome == "right" or "warned" in verdict.kind), verdict


@pytest.mark.parametrize("omitted", [None, "scheduler", "new_clients", "uses_next_rate"])
def test_a_hook_that_reads_the_rate_before_fine_tuning_gets_a_warning(omitted, in_tmp_path):
    p = {"strategy": "fedrep", "scheduler": "epochs", "new_clients": 1, "uses_next_rate": True, "max_epochs": 1}
    p.pop(omitted, None)
    assert any("before the scheduler's step" in text for text in fit(p).warnings) == (omitted is None)


def test_a_layer_that_is_unfrozen_after_pruning_keeps_its_channels_and_warns(in_tmp_path):
    p = {"strategy": "heterofl", "encoder": "unfrozen_later", "pruning": "masks", "argument": ["dynamic", True]}
    assert any("keep all their channels. Pruning has renamed" in text for text in fit(p).warnings)


@pytest.mark.integration
def test_sites_resume_a_stopped_epoch_that_has_no_score_for_the_scheduler(worker):
    p = {"strategy": "hyperfl", "scheduler": "plateau", "max_steps": 5, "save": "shorter_fit"}
    verdict = worker.check(p, ["resumed_sites"])["resumed_sites"]
    assert verdict.outcome == "skipped" and "warned" in verdict.kind, verdict


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "warns"),
    [({"accumulates": True, "save": "step"}, True), ({"save": "step"}, False), ({"accumulates": True}, False)],
)
def test_sites_warn_that_varying_manual_steps_can_part_their_saves(options, warns, tmp_path):
    p = {"strategy": "fedavg", "two_optimizers": "together", "clients": 2, "data": "loaders", "save_at": 2}
    found = run_ranks(2, warnings_of_saving_fit, p | {"sites": True, "devices": 2} | options, tmp_path)
    assert [any("which each site counts itself" in text for text in each) for each in found] == [warns] * 2


def warnings_of_saving_fit(p, folder):
    return fit(p, saves=True, records=False, folder=folder).warnings


@pytest.mark.integration
def test_an_epoch_hook_may_write_weights_after_a_stopped_round_of_dp_sgd(in_tmp_path):
    p = {"strategy": "fedavg", "drop_last": True, "optimizer": "adamw", "max_steps": 3, "sample_privacy": True}
    p |= {"reads_logs": True, "save": "shorter_fit"}
    assert_close(fit(p, saves=True).weights, fit(p).weights, rtol=0, atol=0)


@pytest.mark.parametrize("steps_scheduler", [False, True])
def test_dp_sgd_changes_the_rate_once_per_step(steps_scheduler, in_tmp_path):
    """The step runs once more for each trial, and for each sample that is not vectorized."""

    def training_step(self, batch, batch_idx):
        self.lr_schedulers().step()
        return original(self, batch, batch_idx)

    rates, original = [], Classifier.training_step
    p = {"strategy": "fedavg", "max_epochs": 1}
    p |= {"scheduler": "epochs"} if steps_scheduler else {"decays_in_step": True}
    with mock.patch.object(Classifier, "training_step", training_step if steps_scheduler else original):
        for privacy in ({}, {"sample_privacy": True}):
            fit(p | privacy, then=lambda trainer, *_: rates.append(trainer.optimizers[0].param_groups[0]["lr"]))
    assert rates == pytest.approx([0.1 * (0.6**4 if steps_scheduler else 0.95**3)] * 2)
