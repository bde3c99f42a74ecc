"""Classification and regression on the columns of a table."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer
from torchmetrics import MeanSquaredError

from lightning_fed._lightning import LightningModule, rank_zero_info
from lightning_fed.checks import check_choice, check_counts, check_kinds, check_names, check_numbers, given
from lightning_fed.compat.storage import upgrade_checkpoint, versioned
from lightning_fed.data import ClientDataModule
from lightning_fed.federation.launch.agreement import require_agreement

KIND_OF_TASK = {"auto": None, "classification": "category", "regression": "number"}
PREDICTED_AT_ONCE = 4096


class TabularModel(LightningModule):
    """A multilayer perceptron that predicts one column of a ``ClientDataModule``'s tables from the others.

    The first fit builds the network and fits the preprocessing on the training rows: numbers are standardized, and
    categories are one-hot encoded. Both are part of the ``state_dict``.

    Logs ``loss`` under ``train/``, ``val/`` and ``test/``, with ``acc`` for classes. Regression minimizes the squared
    error of the standardized target, and logs ``mae`` and, in evaluation, ``rmse`` in the target's unit.

    Args:
        target: the column to predict.
        task: ``"auto"`` classifies words and up to 20 different integers.
        columns: declares columns as ``"number"``, ``"category"``, a range ``{"min": 0, "max": 100}`` or a list of
            categories. Differential privacy and ``data="own"`` need a range or a list for every column in use.
        ignore: columns that are not inputs. The client column is an input only if it is in ``columns``.
        hidden_size: units of each hidden layer.
        hidden_layers: their number; 0 gives logistic or linear regression.
        optimizer: ``"sgd"`` or ``"adamw"``.
        lr: the learning rate.
        weight_decay: weight decay of either optimizer.

    Raises:
        ValueError: if a setting is invalid; before training, if a table does not fit the settings.
    """

    def __init__(
        self,
        target: str,
        *,
        task: Literal["auto", "classification", "regression"] = "auto",
        columns: dict[str, Any] | None = None,
        ignore: list[str] | None = None,
        hidden_size: int = 64,
        hidden_layers: int = 1,
        optimizer: Literal["sgd", "adamw"] = "adamw",
        lr: float = 0.003,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__()
        check_names(target=target)
        check_choice("task", task, *KIND_OF_TASK)
        check_kinds(Mapping, **given(columns=columns))
        check_kinds((list, tuple), **given(ignore=ignore))
        check_counts(hidden_size=hidden_size)
        check_counts(0, hidden_layers=hidden_layers)
        check_choice("optimizer", optimizer, "sgd", "adamw")
        check_numbers("[0, inf)", lr=lr, weight_decay=weight_decay)
        columns = {str(name): _checked_declaration(name, each) for name, each in (columns or {}).items()}
        self.save_hyperparameters()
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

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        versioned(checkpoint)  # the preprocessing has this package's format under any strategy

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        upgrade_checkpoint(checkpoint)

    def get_extra_state(self) -> str:
        return self._preprocessing

    def set_extra_state(self, state: str) -> None:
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
        unused = {target, *map(table.require, self.ignore)} | ({table.find(data.client_column or "")} - {*declared})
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
            "'{age: {min: 0, max: 100}, sex: [f, m]}', or leave inputs out with --model.ignore."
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

    def _require_network(self) -> None:
        if not self._preprocessing:
            raise ValueError("This TabularModel is not trained. Fit it first, or load a checkpoint.")

    def forward(self, inputs: Tensor) -> Tensor:
        """Logits ``[B, K]``, or the standardized target ``[B, 1]``, for encoded rows ``[B, F]``."""
        return self.network(inputs)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return self._step("train", batch)

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self._step("val", batch, self.val_rmse)

    def test_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self._step("test", batch, self.test_rmse)

    def _step(self, split: str, batch: list[Tensor], rmse: MeanSquaredError | None = None) -> Tensor:
        self._require_network()
        inputs, targets = batch
        outputs = self(inputs)
        values: dict[str, Any]
        if self.classes:
            values = {"loss": F.cross_entropy(outputs, targets), "acc": (outputs.argmax(1) == targets).float().mean()}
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
        return values["loss"]

    def predict_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Probabilities ``[B, K]`` in the order of ``classes``, or values ``[B]`` in the target's unit."""
        self._require_network()
        outputs = self(batch[0]).float()
        return outputs.softmax(1) if self.classes else outputs[:, 0] * self._scale + self._center

    @torch.no_grad()
    def predict(self, rows: Any) -> Any:
        """Predict the target of raw rows.

        Args:
            rows: a path, a DataFrame or a list of dicts with the input columns.

        Returns:
            A DataFrame with the target column and, for each class, its probability in ``p(<class>)``.
        """
        import pandas as pd

        table, weight = self._encoded(rows, "rows", with_target=False), next(self.parameters())
        blocks = (slice(start, start + PREDICTED_AT_ONCE) for start in range(0, len(table), PREDICTED_AT_ONCE))
        outputs = torch.cat([self.predict_step([table.inputs(block).to(weight)], 0).cpu() for block in blocks]).numpy()
        index = rows.index if isinstance(rows, pd.DataFrame) else None
        if not self.classes:
            return pd.DataFrame({self.target: outputs}, index)
        probabilities = {f"p({label})": column for label, column in zip(self.classes, outputs.T)}
        return pd.DataFrame({self.target: _typed(self.classes)[outputs.argmax(1)], **probabilities}, index)

    def configure_optimizers(self) -> Optimizer:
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
