"""Checks of what a new process finds in the final checkpoint."""

import warnings

from lightning.pytorch import Trainer

from lightning_fed import client_models
from tests.generated.comparisons import compare_metrics
from tests.generated.data import Data
from tests.generated.fits import fit, save_after_fit
from tests.generated.module import module_of
from tests.generated.options import strategy_class, strategy_options
from tests.generated.problem import BATCH
from tests.generated.verdicts import Crashed, Skipped

QUIET = {"logger": False, "enable_progress_bar": False, "precision": "64-true", "accelerator": "cpu"}


def validate_and_save(trainer, data, record):
    save_after_fit(trainer, data, record)
    record.score = trainer.validate(trainer.lightning_module, data.val_dataloader(), verbose=False)[0]
    record.client_scores, record.validates_clients = trainer.strategy.client_metrics(), data.validates_clients


def score(module, loader, strategy="auto", path=None):
    found = Trainer(strategy=strategy, **QUIET).validate(module, loader, ckpt_path=path, verbose=False)
    return {"val_loss": found[0]["val_loss"]}


def check_later_use(p):
    """A new module has the fit's score: with the strategy, in plain Lightning, and as a client's export."""
    run = fit(p, records=False, then=validate_and_save)
    data, path = Data(p, BATCH, run.validates_clients), run.saved.path
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            strategy = strategy_class(p)(**strategy_options(p))
            found = score(module_of(p, False), data.val_dataloader(), strategy, path)
        except Exception as error:
            raise Crashed(f"{type(error).__name__} in a new Trainer", str(error)) from error
        compare_metrics(found, run.score, 1e-5, "a new Trainer")
        if p["strategy"] == "fedins":
            raise Skipped("its checkpoints need load_fedins")
        if run.evaluate in ("consensus", "both"):
            found = score(module_of(p, False), Data(p, BATCH, False).val_dataloader(), path=path)
            compare_metrics(found, run.score, 1e-5, "plain Lightning")
        for client, weights in client_models(path).items() if run.evaluate == "personal" else ():
            if any("exported model is only" in str(each.message) for each in caught):
                raise Skipped("the export has warned that it is not the evaluated mixture")
            (module := module_of(p, False)).setup("validate")
            module.load_state_dict(weights, strict=False)
            expected = {"val_loss": run.client_scores["val_loss"][str(client)]}
            compare_metrics(score(module, data.val_dataloader().loader(client)), expected, 1e-5, f"client {client}")
