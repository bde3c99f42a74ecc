"""Classification and regression on the columns of a table."""

from __future__ import annotations

import hashlib
import json
import warnings
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Literal, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.stateless import _reparametrize_module
from torch.optim import SGD, AdamW, Optimizer
from torchmetrics import MeanSquaredError

from lightning_fed._lightning import LightningModule, rank_zero_info
from lightning_fed.checks import check_choice, check_counts, check_kinds, check_names, check_numbers, given
from lightning_fed.compat.storage import upgrade_checkpoint, versioned
from lightning_fed.data import ClientDataModule
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.modules.tabular import site_models
from lightning_fed.modules.tabular.metrics import ClassScores, RegressionScores

KIND_OF_TASK = {"auto": None, "classification": "category", "regression": "number"}
PREDICTED_AT_ONCE = 4096


class TabularModel(LightningModule):
    """A multilayer perceptron that predicts one column of a ``ClientDataModule``'s tables from the others.

    The first fit builds the network and fits the preprocessing on the training rows: numbers are standardized, and
    categories are one-hot encoded. Both are part of the ``state_dict``.

    Logs ``loss`` under ``train/``, ``val/`` and ``test/``, with ``acc`` for classes. Regression minimizes the squared
    error of the standardized target, and logs ``mae`` and, in evaluation, ``rmse`` in the target's unit. Evaluation
    also logs ``auroc``, ``average_precision`` and ``balanced_acc``, or ``r2``, if the targets vary.

    Args:
        target: the column to predict.
        task: ``"auto"`` classifies words and up to 20 different integers.
        columns: declares columns as ``"number"``, ``"category"``, a range ``{"min": 0, "max": 100}`` or a list of
            categories. Differential privacy and ``data="own"`` need a range or a list for every column in use.
        ignore: columns that are not inputs; ``"*"`` stands for all undeclared ones. The client column is an input only
            if it is in ``columns``.
        hidden_size: units of each hidden layer.
        hidden_layers: their number; 0 gives logistic or linear regression.
        optimizer: ``"sgd"``, ``"momentum"`` (SGD with momentum 0.9) or ``"adamw"``.
        lr: the learning rate.
        weight_decay: weight decay of the optimizer.
        class_weights: factors of the loss by class name, 1 for the others; ``"balanced"`` makes all classes of the
            training rows count equally. Probabilities then overstate the classes with large weights.

    Raises:
        ValueError: if a setting is invalid; before training, if a table does not fit the settings.
    """

    class_weights: str | dict[str, float] | None = None
    _weights: list[float] | None = None  # of the classes, in their order
    _site_models: site_models.SiteModels | None = None
    _saved_sites: Mapping[str, Any] = {}

    def __init__(
        self,
        target: str,
        *,
        task: Literal["auto", "classification", "regression"] = "auto",
        columns: dict[str, Any] | None = None,
        ignore: list[str] | None = None,
        hidden_size: int = 64,
        hidden_layers: int = 1,
        optimizer: Literal["sgd", "momentum", "adamw"] = "adamw",
        lr: float = 0.003,
        weight_decay: float = 0.0,
        class_weights: Literal["balanced"] | dict[Any, float] | None = None,
    ) -> None:
        super().__init__()
        check_names(target=target)
        check_choice("task", task, *KIND_OF_TASK)
        check_kinds(Mapping, **given(columns=columns))
        check_kinds((list, tuple), **given(ignore=ignore))
        check_counts(hidden_size=hidden_size)
        check_counts(0, hidden_layers=hidden_layers)
        check_choice("optimizer", optimizer, "sgd", "momentum", "adamw")
        check_numbers("[0, inf)", lr=lr, weight_decay=weight_decay)
        columns = {str(name): _checked_declaration(name, each) for name, each in (columns or {}).items()}
        if isinstance(class_weights, Mapping):
            check_numbers("(0, inf)", **{f"class_weights[{name!r}]": each for name, each in class_weights.items()})
            class_weights = {str(name): float(each) for name, each in class_weights.items()}
        elif class_weights is not None:
            check_choice("class_weights", class_weights, "balanced")
        self.save_hyperparameters()
        self.class_weights = class_weights
        self.target, self.task, self.columns, self.ignore = target, task, columns, [*map(str, ignore or ())]
        self.hidden_sizes = [hidden_size] * hidden_layers
        self.optimizer, self.lr, self.weight_decay = optimizer, lr, weight_decay
        self.network = nn.Sequential()
        self.val_rmse, self.test_rmse = MeanSquaredError(squared=False), MeanSquaredError(squared=False)
        self.classes: tuple[str, ...] = ()
        self._preprocessing = ""  # JSON, so that it loads with weights_only

    def setup(self, stage: str) -> None:
        if stage == "fit" and not self._preprocessing:
            self._build(self._fit_preprocessing())
        if stage == "fit" and (federation := getattr(self.trainer.strategy, "federation", None)) is not None:
            facts = {"a preprocessing checksum": hashlib.sha256(self._preprocessing.encode()).hexdigest()[:8]}
            require_agreement(federation, "preprocessing", facts, "Declare the same columns everywhere.")
        if self._preprocessing:
            self._encode_data()
        if stage == "fit":
            self._site_models = None

    def on_train_end(self) -> None:
        self._site_models = site_models.after_fit(self.trainer)

    @classmethod
    def load_from_checkpoint(cls, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Self:
        """As in Lightning. After a personalized fit it also reads the sites' models, for :meth:`predict`."""
        model = super().load_from_checkpoint(checkpoint_path, *args, **kwargs)
        model._site_models = site_models.from_checkpoint(checkpoint_path, model._saved_sites)
        return model

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        versioned(checkpoint)  # the preprocessing has this package's format under any strategy
        sites = site_models.description(self.trainer) if self._trainer is not None else {}
        checkpoint[site_models.SITE_MODELS] = sites and sites | {"weights_only": "optimizer_states" not in checkpoint}

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        upgrade_checkpoint(checkpoint)
        self._saved_sites = site_models.saved_description(checkpoint)

    def get_extra_state(self) -> str:
        return self._preprocessing

    def set_extra_state(self, state: str) -> None:
        self._site_models = None  # they belong to the weights that are being replaced
        if state and state != self._preprocessing:
            self._build(state)
            if self._trainer is not None and self.trainer.state.status == "running":  # restored after `setup`
                self._encode_data()

    def _data(self) -> ClientDataModule:
        data = self.trainer.datamodule  # type: ignore[attr-defined]
        if not isinstance(data, ClientDataModule):
            raise ValueError("TabularModel needs a table. Pass ClientDataModule(table, ...) to the Trainer.")
        return data

    def _fit_preprocessing(self) -> str:
        from lightning_fed.data.preprocessing import declared_encoding, fit_input, fit_target

        data = self._data()
        table = _raw_table(data.datasets.train, "train")
        target = table.require(self.target)
        declared = {table.require(name): each for name, each in self.columns.items()}
        unused = {target, *self._ignored(table)} | ({table.find(data.client_column or "")} - {*declared})
        names = sorted({*table.column_names} - unused, key=lambda name: (name.casefold(), name))
        known = {name: declared_encoding(declared.get(name)) for name in (*names, target)}
        self._check_may_fit([name for name, encoding in known.items() if encoding is None])
        # Under differential privacy, one row's values must not decide which other rows are trained on.
        is_private = any(getattr(self.trainer.strategy, name, None) for name in ("privacy", "sample_privacy"))
        split = None if is_private else {"target": self.target, "inputs": sorted(self.columns)}
        data.use_split(split)
        rows = np.sort(np.concatenate(data.train_dataset.client_indices))
        output = known[target] or fit_target(table, target, rows, declared.get(target, KIND_OF_TASK[self.task]))
        task = "classification" if "categories" in output else "regression"
        if self.task not in ("auto", task):
            raise ValueError(f"task={self.task!r}, but columns declares {target!r} for {task}. Remove task.")
        if len(output.get("categories", ())) == 1:
            raise ValueError(f"The target {target!r} has only one class. Classification needs at least two.")
        spelling = {table.require(name): name for name in self.columns}  # the headers of sites may differ in case
        fitted = {
            name: known[name]
            or fit_input(table, name, rows, declared.get(name), is_id=name in data.identifiers.columns)
            for name in names
        }
        inputs = {spelling.get(name, name): encoding for name, encoding in fitted.items() if encoding is not None}
        if not inputs:
            raise ValueError(f"{table.where} has no usable input column. Add one, or declare one in columns.")
        listed = [f"{name} ({'category' if 'categories' in each else 'number'})" for name, each in inputs.items()]
        rank_zero_info(f"{task.title()} of {target!r} from {', '.join(listed[:20])}{', ..' * (len(listed) > 20)}.")
        return json.dumps({"inputs": inputs, "target": output, "split": split})

    def _ignored(self, table: Any) -> set[str]:
        if "*" in self.ignore and table.find("*") is None:
            return {*table.column_names} - {*map(table.find, self.columns)}
        return {*map(table.require, self.ignore)}

    def _check_may_fit(self, undeclared: list[str]) -> None:
        strategy = self.trainer.strategy
        if not undeclared or (federation := getattr(strategy, "federation", None)) is None:
            return
        if any(getattr(strategy, name, None) is not None for name in ("privacy", "sample_privacy")):
            problem = "Means and categories fitted on private rows would not be covered by the reported epsilon."
        elif federation.policy.data == "own":
            problem = "With data='own', each site would fit different means and categories."
        else:
            return
        raise ValueError(
            f"{problem} Declare a public range or list of categories for {undeclared}, as in --model.columns "
            "'{age: {min: 0, max: 100}, sex: [f, m]}', or leave inputs out with --model.ignore. For sites, "
            "`lightning-fed columns` drafts these declarations."
        )

    def _build(self, preprocessing: str) -> None:
        from lightning_fed.data.preprocessing import input_width

        encodings = json.loads(preprocessing)
        self._preprocessing, target = preprocessing, encodings["target"]
        self.classes = tuple(target.get("categories", ()))
        self._center, self._scale = target.get("center"), target.get("scale")
        ends = np.cumsum([*map(input_width, encodings["inputs"].values())]).tolist()
        sizes = [ends[-1], *self.hidden_sizes, len(self.classes) or 1]
        layers: list[Any] = [layer for pair in pairwise(sizes) for layer in (nn.Linear(*pair), nn.ReLU())]
        # Otherwise a number that is never missing in training would get a random effect when it is missing later.
        indicators = [end - 1 for end, each in zip(ends, encodings["inputs"].values()) if "center" in each]
        layers[0].weight.detach()[:, indicators] = 0
        self.network = nn.Sequential(*layers[:-1]).to(self.device).train(self.training)
        scores = ClassScores(len(self.classes)) if self.classes else RegressionScores()
        self._scores = scores.to(self.device)

    def _encoded(self, rows: Any, name: str, with_target: bool) -> Any:
        from lightning_fed.data.preprocessing import EncodedTable

        self._require_network()
        encodings, table = json.loads(self._preprocessing), _raw_table(rows, name)
        return EncodedTable(table, encodings["inputs"], (self.target, encodings["target"]) if with_target else None)

    def _encode_data(self) -> None:
        def encode(rows: Any, name: str) -> Any:
            table, stage = _raw_table(rows, name), self.trainer.state.fn
            has_labels = table.find(self.target) is not None and stage != "predict"
            return self._encoded(table, name, name != "test" or stage == "test" or has_labels)

        self._data().use_split(json.loads(self._preprocessing).get("split"))
        self._data().convert_datasets(encode)
        if self.class_weights is not None:
            self._weights = self._weigh_classes()

    def _weigh_classes(self) -> list[float]:
        from lightning_fed.data.preprocessing import _key

        if not self.classes:
            raise ValueError(f"class_weights needs classes, but {self.target!r} is a quantity. Remove it, or set task.")
        if isinstance(self.class_weights, dict):
            if unknown := [name for name in self.class_weights if _key(name) not in map(_key, self.classes)]:
                raise ValueError(f"class_weights names {unknown}. Choose among the classes {[*self.classes[:20]]}.")
            weights = {_key(name): weight for name, weight in self.class_weights.items()}
            return [weights.get(_key(name), 1.0) for name in self.classes]
        federation = getattr(self.trainer.strategy, "federation", None)
        if federation is not None and (federation.is_private or federation.policy.data == "own"):
            raise ValueError(
                "class_weights='balanced' counts the classes of all sites, which differential privacy and data='own' "
                "do not allow. Give public weights, as in --model.class_weights '{ill: 9}'."
            )
        train: Any = self._data().train_dataset
        counts = np.bincount(train.dataset.targets[np.concatenate(train.client_indices)], minlength=len(self.classes))
        return [float(counts.sum() / np.count_nonzero(counts) / count) if count else 1.0 for count in counts]

    def _require_network(self) -> None:
        if not self._preprocessing:
            raise ValueError("This TabularModel is not trained. Fit it first, or load a checkpoint.")

    def forward(self, inputs: Tensor) -> Tensor:
        """Logits ``[B, K]``, or the standardized target ``[B, 1]``, for encoded rows ``[B, F]``."""
        return self.network(inputs)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return self._step("train", batch)["loss"]

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> dict[str, Any]:
        """Returns each row's prediction and loss, and the rows' site, for ``TableMonitor``."""
        results = self._step("val", batch, self.val_rmse)
        predicted = results["outputs"].float().softmax(1) if self.classes else results["outputs"]
        site = getattr(self.trainer.strategy, "client_id", None) if self._trainer is not None else None
        return {"predicted": predicted, "losses": self._losses(results["outputs"], batch[1]), "site": site}

    def test_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self._step("test", batch, self.test_rmse)

    def on_validation_epoch_end(self) -> None:
        self._log_scores("val")

    def on_test_epoch_end(self) -> None:
        self._log_scores("test")

    def _log_scores(self, split: str) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The ``compute`` method")  # a rank or site may have no rows
            scores = self._scores.compute()
        self._scores.reset()
        for name, value in scores.items():
            self.log(f"{split}/{name}", float(value), prog_bar=name in ("auroc", "r2"), sync_dist=True)

    def _losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Of each row. They are not divided by the minibatch's weights, which would couple the rows."""
        if not self.classes:
            return (outputs[:, 0] - targets).square()
        weights = outputs.new_tensor(self._weights) if self._weights else None
        return F.cross_entropy(outputs, targets, weights, reduction="none")

    def _step(self, split: str, batch: list[Tensor], rmse: MeanSquaredError | None = None) -> dict[str, Tensor]:
        self._require_network()
        inputs, targets = batch
        outputs = self(inputs)
        values: dict[str, Any]
        if self.classes:
            loss = self._losses(outputs, targets).mean() if self._weights else F.cross_entropy(outputs, targets)
            values = {"loss": loss, "acc": (outputs.argmax(1) == targets).float().mean()}
        else:
            errors = outputs[:, 0] - targets
            values = {"loss": errors.square().mean(), "mae": errors.abs().mean() * self._scale}
            if rmse is not None:
                rmse.update(errors * self._scale, torch.zeros_like(errors))
                values["rmse"] = rmse
        options: dict[str, Any] = {"on_step": False, "on_epoch": True, "sync_dist": split != "train"}
        for name, value in values.items():
            is_shown = (name == "loss") == (split == "train")
            self.log(f"{split}/{name}", value, prog_bar=is_shown, batch_size=len(targets), **options)
        if split != "train":
            self._scores.update(outputs, targets)
        return {"loss": values["loss"], "outputs": outputs}

    def predict_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Probabilities ``[B, K]`` in the order of ``classes``, or values ``[B]`` in the target's unit."""
        self._require_network()
        outputs = self(batch[0]).float()
        return outputs.softmax(1) if self.classes else outputs[:, 0] * self._scale + self._center

    @torch.no_grad()
    def predict(self, rows: Any) -> Any:
        """Predict the target of raw rows; after a personalized fit, with the model of each row's site.

        Args:
            rows: a path, a DataFrame or a list of dicts with the input columns.

        Returns:
            A DataFrame with the target column and, for each class, its probability in ``p(<class>)``.
        """
        import pandas as pd

        table = self._encoded(self._read_rows(rows), "rows", with_target=False)
        sites = self._site_models or site_models.unavailable(self._trainer)
        groups: Any = sites.assign(table.table) if sites else [(np.arange(len(table)), [{}])]
        outputs = np.zeros((len(table), len(self.classes)) if self.classes else len(table), dtype=np.float32)
        for group, models in groups:
            for weights in models:
                outputs[group] += self._predict_with(weights, table, group) / len(models)
        index = rows.index if isinstance(rows, pd.DataFrame) else None
        if not self.classes:
            return pd.DataFrame({self.target: outputs}, index)
        probabilities = {f"p({label})": column for label, column in zip(self.classes, outputs.T)}
        return pd.DataFrame({self.target: _typed(self.classes)[outputs.argmax(1)], **probabilities}, index)

    def _read_rows(self, rows: Any) -> Any:
        """As in training, the names of several files may stand for their sites."""
        from lightning_fed.data.preprocessing import EncodedTable
        from lightning_fed.files.table_formats import as_table

        column = self._site_models.column if self._site_models else None
        return rows.table if isinstance(rows, EncodedTable) else as_table(rows, "rows", client_column=column)

    def _predict_with(self, weights: site_models.Weights, table: Any, rows: np.ndarray) -> np.ndarray:
        like, blocks = next(self.parameters()), np.split(rows, range(PREDICTED_AT_ONCE, len(rows), PREDICTED_AT_ONCE))
        replaced = {name: weights[name].to(own) for name, own in self.named_parameters() if name in weights}
        with _reparametrize_module(self, replaced):
            return torch.cat([self.predict_step([table.inputs(each).to(like)], 0).cpu() for each in blocks]).numpy()

    def configure_optimizers(self) -> Optimizer:
        if self.optimizer == "momentum":
            return SGD(self.parameters(), lr=self.lr, momentum=0.9, weight_decay=self.weight_decay)
        kind = SGD if self.optimizer == "sgd" else AdamW
        return kind(self.parameters(), lr=self.lr, weight_decay=self.weight_decay)


def _raw_table(rows: Any, name: str) -> Any:
    from lightning_fed.data.preprocessing import EncodedTable
    from lightning_fed.files.table_formats import as_table

    return rows.table if isinstance(rows, EncodedTable) else as_table(rows, name)


def _typed(classes: tuple[str, ...]) -> np.ndarray:
    """Numbers or booleans if all classes are, so that predictions compare equal to a DataFrame's labels."""
    try:
        values = np.array([json.loads(label.lower()) for label in classes])
    except ValueError:
        return np.array(classes)
    return values if values.ndim == 1 and values.dtype.kind in "bif" else np.array(classes)


def _checked_declaration(name: str, declaration: Any) -> Any:
    """One entry of ``columns`` as plain values."""
    if isinstance(declaration, str) and declaration in ("number", "category"):
        return declaration
    if isinstance(declaration, Mapping) and {*declaration} == {"min", "max"}:
        check_numbers(**{f"columns[{name!r}][{key!r}]": value for key, value in declaration.items()})
        if declaration["min"] < declaration["max"]:
            return {key: float(value) for key, value in declaration.items()}
    if isinstance(declaration, list) and 0 < len(declaration) == len({*map(str, declaration)}):
        return [*map(str, declaration)]
    raise ValueError(
        f"columns[{name!r}]={declaration!r} must be 'number', 'category', a list of distinct categories, or a range "
        "such as {'min': 0, 'max': 100}."
    )
