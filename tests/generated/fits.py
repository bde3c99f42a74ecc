"""Runs a program, and records what the checks compare."""

import tempfile
import traceback
import warnings
from collections import namedtuple
from functools import partial
from pathlib import Path

import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils._pytree import tree_leaves

import lightning_fed
from lightning_fed import MoDeSTStrategy, ServerStrategy
from tests.generated.data import Data
from tests.generated.module import RECORD, module_of
from tests.generated.options import callbacks_of, strategy_class, strategy_options, trainer_options
from tests.generated.problem import BATCH
from tests.generated.verdicts import Crashed, Refused, Skipped

PACKAGE = str(Path(lightning_fed.__file__).parent)
# A place is (epoch, index of the epoch's latest Trainer step).
# `global_model` is the round of the validated model, if that changes only between rounds.
Validation = namedtuple("Validation", "place global_step metrics global_model", defaults=[None])
Saved = namedtuple("Saved", "path place global_step num_validations was_stopping")


class Record:
    """What a fit did. ``fit`` adds its results."""

    def __init__(self):
        self.steps, self.hook_numbers = {}, {}  # by (epoch, Trainer step, client id)
        self.validations = []
        self.lengths = {}  # the Trainer steps of each epoch
        self.saved = None
        self.outputs = {}  # numbers that the logger has received, or that the Trainer has returned

    def log(self, metrics, step=None):
        self.outputs |= {(name, step): value for name, value in metrics.items()}

    @property
    def last_place(self):
        epoch = max(self.lengths)
        return epoch, self.lengths[epoch] - 1


def place_of(trainer):
    return trainer.current_epoch, trainer.fit_loop.epoch_loop.batch_progress.current.processed - 1


def metrics_of(trainer, prefix):
    return {name: float(value) for name, value in trainer.callback_metrics.items() if name.startswith(prefix)}


class Recorder(Callback):
    """It has no batch hook, since that would keep every program off the fastest path."""

    def on_train_start(self, trainer, module):
        RECORD.get().steps.clear()  # of dry runs

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            validation = Validation(place_of(trainer), trainer.global_step, metrics_of(trainer, "val"))
            strategy = trainer.strategy
            if isinstance(strategy, (ServerStrategy, MoDeSTStrategy)) and strategy.evaluate in ("consensus", "both"):
                validation = validation._replace(global_model=strategy.round)
            RECORD.get().validations.append(validation)

    def on_train_epoch_end(self, trainer, module):
        RECORD.get().lengths[trainer.current_epoch] = place_of(trainer)[1] + 1


class OneCheckpoint(ModelCheckpoint):
    """Writes only the checkpoint that the program resumes from, since saving costs more than a round."""

    def __init__(self, p, folder):
        self.kind, self.at = p.get("save"), p.get("save_at", 1)
        when = {
            "step": {"every_n_train_steps": self.at},
            "validation": {"save_on_train_epoch_end": False},
        }.get(self.kind, {"save_on_train_epoch_end": True})
        super().__init__(folder / "resume", save_top_k=-1, **when)

    def _save_checkpoint(self, trainer, filepath):
        record, epochs = RECORD.get(), trainer.current_epoch + 1
        is_due = {
            None: epochs >= min(self.at, trainer.max_epochs - 1),
            "step": True,
            "validation": len(record.validations) >= self.at,
            "shorter_fit": epochs == trainer.max_epochs or 0 < trainer.max_steps <= trainer.global_step,
        }[self.kind]
        if is_due and record.saved is None:
            super()._save_checkpoint(trainer, filepath)
            validations = len(record.validations)
            record.saved = Saved(filepath, place_of(trainer), trainer.global_step, validations, trainer.should_stop)


class Interruption(Exception):
    pass


class Failure(Callback):
    """Raises before a step, after its data is loaded or after it is announced, and saves as the fit fails."""

    def __init__(self, p, folder):
        self.p, self.path = p, folder / "failed.ckpt"

    def on_train_start(self, trainer, module):
        progress = trainer.fit_loop.epoch_loop.batch_progress
        is_announced = self.p["fails"] == "announced"
        owner, name = (trainer._logger_connector, "on_batch_start") if is_announced else (progress, "increment_ready")
        method = getattr(owner, name)

        def fail(*args):
            if trainer.training and progress.total.processed == self.p.get("save_at", 1):
                record = RECORD.get()
                place = place_of(trainer) if progress.current.processed else record.last_place
                validations = len(record.validations)
                record.saved = Saved(self.path, place, trainer.global_step, validations, trainer.should_stop)
                raise Interruption
            return method(*args)

        setattr(owner, name, fail)

    def on_exception(self, trainer, module, exception):
        if isinstance(exception, Interruption):
            trainer.save_checkpoint(self.path)


def fit(p, *, saves=False, fails=False, resume=None, records=True, validates=True, folder=None, then=None):
    """Run a program in a new folder below the working directory.

    Args:
        p: the program; without a strategy, it runs in plain Lightning.
        saves: whether to save a checkpoint to resume from.
        fails: whether to fail before a step, and save that checkpoint then.
        resume: the path of such a checkpoint.
        records: whether to record each local step, which prevents vectorizing.
        validates: whether to pass the validation data.
        folder: the folder to use instead, which ranks must share.
        then: called with the Trainer, the data module and the record after the fit.
    """
    RECORD.set(record := Record())
    folder, trainer = folder or Path(tempfile.mkdtemp(dir=".")).resolve(), None
    module = module_of(p, records)
    record.initial_weights = weights_of(module)
    seed_everything(0, verbose=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            strategy = strategy_class(p)(**strategy_options(p)) if "strategy" in p else "auto"
            record.evaluate = getattr(strategy, "evaluate", None)
            record.callbacks, options = callbacks_of(p, folder), trainer_options(p, folder)
            callbacks = [*record.callbacks.values(), Recorder(), *([OneCheckpoint(p, folder)] if saves else [])]
            callbacks += [Failure(p, folder)] if fails else []
            options["enable_checkpointing"] |= saves
            trainer = Trainer(strategy=strategy, callbacks=callbacks, **options)
            for logger in trainer.loggers:
                logger.log_metrics = record.log
            validates_clients = "client_validation" in p or record.evaluate == "personal"
            data = Data(p, BATCH // p.get("ranks_per_client", 1), validates_clients)
            if "datamodule" in p:
                trainer.limit_val_batches = trainer.limit_val_batches if validates else 0
                train = partial(trainer.fit, module, datamodule=data, ckpt_path=resume)
            else:
                loaders = data.train_dataloader(), data.val_dataloader() if validates else None
                train = partial(trainer.fit, module, *loaders, ckpt_path=resume)
            if p.get("rewritten") == "validates_first":
                trainer.validate(module, data.val_dataloader(), verbose=False)
                record.validations.clear()
                seed_everything(0, verbose=False)
            if p.get("rewritten") == "second_fit":
                trainer.fit_loop.max_epochs = 1
                train()
                trainer.fit_loop.max_epochs = options["max_epochs"]
            train()
            if then is not None:
                then(trainer, data, record)
        except Interruption:
            return record
        except Exception as error:
            raise classified(error, trainer, record) from error
        finally:
            if torch.are_deterministic_algorithms_enabled():
                torch.use_deterministic_algorithms(False)
    record.weights, record.logged = weights_of(module), metrics_of(trainer, "train_")
    record.global_step, record.warnings = trainer.global_step, [str(each.message) for each in caught]
    if "strategy" in p:
        bank = strategy.bank
        record.personal = {*bank.rows.names} - {layer.name for layer in bank.shared_layers}
        record.personal |= {layer.name for layer in bank.buffer_layers if strategy.float_buffers == "local"}
        record.changed_frozen = {name for name in bank.own.frozen() if name.startswith("net.")}
        record.bytes = strategy.exchange.total_bytes
        record.rounds_ahead = getattr(strategy.fit.joint_step, "rounds_ahead", 0)
    return record


def save_after_fit(trainer, data, record):
    trainer.save_checkpoint(path := Path(trainer.default_root_dir, "after.ckpt"))
    record.saved = Saved(path, record.last_place, trainer.global_step, len(record.validations), trainer.should_stop)


def validate_after_fit(trainer, data, record):
    """With the module as it is, and then with a checkpoint."""
    save_after_fit(trainer, data, record)
    for path in (None, record.saved.path):
        trainer.validate(trainer.lightning_module, data.val_dataloader(), ckpt_path=path, verbose=False)


def use_after_fit(trainer, data, record):
    """Test and predict."""
    module = trainer.lightning_module
    for number, results in enumerate(trainer.test(module, data.val_dataloader(), verbose=False)):
        record.log(results, f"result {number}")
    logits = torch.cat(tree_leaves(trainer.predict(module, data.val_dataloader())))
    record.log({f"logit {number}": value for number, value in enumerate(logits[:, 0].tolist())})


def weights_of(module):
    return {name: value.detach().clone() for name, value in module.state_dict().items()}


def classified(error, trainer, record):
    frame, text = traceback.extract_tb(error.__traceback__)[-1], " ".join(str(error).split())
    steps = 0 if trainer is None else trainer.fit_loop.epoch_loop.batch_progress.total.processed
    is_ours = frame.filename.startswith(PACKAGE)
    if is_ours and isinstance(error, ValueError) and not steps:
        return Refused(text)
    if "val_loss" in text and not is_ours and not record.validations and 0 < trainer.max_steps <= trainer.global_step:
        return Skipped("max_steps comes before the first score, which also fails in plain Lightning")
    kind = f"{type(error).__name__} in {Path(frame.filename).name}:{frame.name}"
    return Crashed(kind, f"after {steps} Trainer steps: {text[:300]}")
