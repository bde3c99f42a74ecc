"""From plain data sets to loaders whose training samples belong to clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from functools import cached_property
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
from torch.utils.data import DataLoader, Dataset, Subset

from lightning_fed._lightning import LightningDataModule, rank_zero_info, rank_zero_warn
from lightning_fed.checks import (
    check_arrays,
    check_callables,
    check_counts,
    check_flags,
    check_kinds,
    check_names,
    check_num_clients,
    check_numbers,
    given,
)
from lightning_fed.data.federated_dataset import FederatedDataset, Numbering
from lightning_fed.data.labels import as_labels, column_of, has_column, labels_of, one_for_each
from lightning_fed.data.shifts import ConceptShift, Shift
from lightning_fed.data.sources import check_sources, drop_missing_rows, drop_totals, open_source, table_in
from lightning_fed.files.values import is_path_list
from lightning_fed.partition import IID, ByAttribute, ByColumn, ByDomain, Partitioner, label_counts
from lightning_fed.partition.natural_clients import NaturalShards, count_groups, rows_by_value

if TYPE_CHECKING:
    from lightning_fed.data.identifiers import Identifiers

# The parser of configs tries the members in order. `open_source` builds a dict, which may also name a function.
Source = list[str] | str | dict[str, Any] | Dataset[Any] | Sized | PathLike | None


class Splits(NamedTuple):
    """The map-style data sets of an experiment.

    Attributes:
        train: the training set, which is partitioned across clients.
        val: the common validation set; None for no validation.
        test: the common test set; None for none.
        train_for_evaluation: ``train`` without random augmentation, the same samples in the same order, for the parts
            that clients hold out; None if ``train`` has no augmentation.
    """

    train: Dataset[Any]
    val: Dataset[Any] | None = None
    test: Dataset[Any] | None = None
    train_for_evaluation: Dataset[Any] | None = None


class ClientDataModule(LightningDataModule):
    """Partitions a map-style dataset across clients.

    Validation and test sets are split by the client column if they have it, and are otherwise common to all clients.
    For data that are downloaded or built, override :meth:`splits` (and ``prepare_data``) instead of passing datasets.

    Args:
        train: the training set: a map-style or Hugging Face dataset, a DataFrame, an Arrow table, or the path of a CSV,
            Excel, Parquet, JSON Lines or LEAF file; a folder or pattern of such files or, with a client column, a list.
            In a config, also the ``class_path`` and ``init_args`` of a class or function that makes one.
        val: the validation set, if any.
        test: the test set, if any.
        num_clients: number of clients; must equal the strategy's. By default, one per value of the client column.
        client_column: the column that names each sample's client; short for ``partitioner=ByColumn(...)``.
        drop_missing: columns of a file or DataFrame; rows without a value in one of them are skipped.
        person_column: the column of a table whose equal values are held out together; False for none. None:
            ``TabularModel`` detects it; other modules and private runs get a warning if there seems to be one.
        keep_totals: treat a table's rows of totals and averages as samples.
        partitioner: assigns samples to clients; None means IID.
        labels: the class of each training sample, ``[S]``, or the column of the data that holds it. None: found
            by :func:`labels_of`, if the partitioner needs them.
        batch_size: samples in a client's minibatch.
        eval_batch_size: samples in a minibatch of validation, test and prediction.
        num_workers: worker processes of each loader.
        client_eval_split: fraction of each client's samples, in [0, 1), held out to evaluate its own model on; at least
            one sample stays for training. Without a validation set, these samples together serve as one.
        drop_last: drop each client's last minibatch if it is incomplete.
        seed: random seed for the partition and of the held-out samples.
        collate_fn: makes a minibatch of a list of samples, in all loaders; None is torch's ``default_collate``.

    Raises:
        ValueError: if a setting is out of range; when the data are first used, if they cannot be partitioned.
    """

    # For data modules that earlier releases have pickled.
    _validates_by_id = False
    _drop_missing: Sequence[str] = ()
    _keep_totals = True
    _person_column: str | Literal[False] | None = None
    _model_split: Mapping[str, Any] | None = None
    _split_of: tuple[Sequence[np.ndarray], object] | None = None  # the shards, and the held-out samples made of them
    _was_read_early: bool | None = None

    def __init__(
        self,
        train: Source = None,
        val: Source = None,
        test: Source = None,
        *,
        num_clients: int | None = None,
        client_column: str | None = None,
        drop_missing: list[str] | None = None,
        person_column: Literal[False] | str | None = None,
        keep_totals: bool = False,
        partitioner: Partitioner | None = None,
        labels: Sequence[int] | np.ndarray | str | None = None,
        batch_size: int = 20,
        eval_batch_size: int = 500,
        num_workers: int = 0,
        client_eval_split: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
    ) -> None:
        super().__init__()
        if client_column is not None:
            check_names(client_column=client_column)
            if partitioner is not None:
                raise ValueError(f"client_column={client_column!r} and partitioner both assign clients. Remove one.")
            partitioner = ByColumn(client_column)
        if num_clients is not None:
            check_num_clients(num_clients)
            self.num_clients = num_clients
        elif not isinstance(partitioner, ByColumn):
            raise ValueError(
                "num_clients=None needs a column that names the clients. Set client_column or num_clients."
            )
        check_counts(batch_size=batch_size, eval_batch_size=eval_batch_size)
        check_counts(0, num_workers=num_workers, seed=seed)
        check_numbers("[0, 1)", client_eval_split=client_eval_split)
        check_flags(drop_last=drop_last, keep_totals=keep_totals)
        if person_column is not False:
            check_names(**given(person_column=person_column))
        check_kinds((list, tuple), **given(drop_missing=drop_missing))
        check_kinds(Partitioner, **given(partitioner=partitioner))
        if isinstance(labels, str):
            check_names(labels=labels)
        else:
            check_arrays(**given(labels=labels))
        check_callables(**given(collate_fn=collate_fn))
        check_sources(**given(train=train, val=val, test=test))
        if partitioner is None and hasattr(train, "client_indices"):
            rank_zero_warn("train has a partition, but is split IID. Keep it with a DataLoader, or set partitioner.")
        self.counts_clients = num_clients is None  # a strategy without num_clients then takes this module's
        self._validates_by_id = num_clients is None or client_column is not None
        self.partitioner = partitioner if partitioner is not None else IID()
        self.batch_size = batch_size
        self.eval_batch_size = eval_batch_size
        self.num_workers = num_workers
        self.client_eval_split = client_eval_split
        self.drop_last = drop_last
        self.seed = seed
        self.collate_fn = collate_fn
        self._given: tuple[Any, ...] = train, val, test
        self._given_labels = labels
        self._person_column, self._keep_totals = person_column, keep_totals
        self._drop_missing = [*map(str, drop_missing or ())]

    def splits(self) -> Splits:
        """The data sets; called once, in every process, after ``prepare_data``. Override it for data of your own."""
        train, val, test = self._given
        if train is None:
            raise ValueError(f"{type(self).__name__} has no training data: pass train=..., or override `splits`.")
        return Splits(train, val, test)

    def setup(self, stage: str) -> None:
        if self._was_read_early is None:
            self._was_read_early = "train_dataset" in vars(self)
        if stage == "fit":
            _ = self.train_dataset  # refuses a bad partition now, not at the first step

    @cached_property
    def datasets(self) -> Splits:
        """What :meth:`splits` returned, with tables read."""
        splits, column = self.splits(), column_to_read(self.partitioner)
        opened: dict[str, Any] = {}
        for name in Splits._fields:
            lists_files = column is not None if name == "train" else table_in(opened["train"]) is not None
            dataset = open_source(getattr(splits, name), name, column, lists_files=lists_files)
            if not self._keep_totals:
                dataset = drop_totals(dataset, column, self._can_partition if name.startswith("train") else None)
            opened[name] = drop_missing_rows(dataset, name, self._drop_missing)
        return Splits(**opened)

    def _can_partition(self, table: Any) -> bool:
        """Whether the settings still apply to a table from which rows were removed."""
        if not isinstance(self._given_labels, str | None):
            return False
        if (column := column_to_read(self.partitioner)) is None:
            return not isinstance(self.partitioner, (ByAttribute, ByDomain, Shift))
        return self.counts_clients or len(table.text(column).unique()) >= self.num_clients

    @cached_property
    def client_column(self) -> str | None:
        """The column that names each sample's client, if any."""
        return self.partitioner.column if isinstance(self.partitioner, ByColumn) else None

    @cached_property
    def num_clients(self) -> int:
        """The given number of clients, or else that of the values in the client column."""
        return count_groups(f"column {self.client_column!r}", self._client_values)

    @cached_property
    def _client_values(self) -> np.ndarray:
        return column_of(self.datasets.train, column_to_read(self.partitioner) or "")

    @cached_property
    def train_dataset(self) -> FederatedDataset:
        """The training set with ``client_indices`` and, if clients hold samples out, ``client_eval_indices``."""
        train, unaugmented = self.datasets.train, self.datasets.train_for_evaluation
        labels = self.labels if self.partitioner.needs_labels or self._given_labels is not None else None
        if column_to_read(self.partitioner) is not None:
            values = self._client_values
        else:
            values = np.zeros(len(train), dtype=np.int64) if labels is None else labels  # type: ignore[arg-type]
        shards = self.partitioner(values, self.num_clients, self.seed)
        if isinstance(shards, NaturalShards) and [*map(str, shards.ids)] != [*map(str, range(len(shards)))]:
            listed = ", ".join(f"{client} is {value!r}" for client, value in enumerate(shards.ids[:10]))
            rank_zero_info(f"Client {listed}{', ...' * (len(shards) > 10)} (see train_dataset.client_ids).")
        if isinstance(self.partitioner, Shift):
            if unaugmented is not None:
                unaugmented = self.partitioner.shifted(unaugmented, labels, shards, self.seed)
            train = self.partitioner.shifted(train, labels, shards, self.seed)
            labels = None if labels is None else train.labels
        if self.client_eval_split == 0:
            return FederatedDataset(train, shards, labels=labels)
        dataset = FederatedDataset(train, *self._hold_out_all(shards), unaugmented, labels)
        self._split_of = shards, dataset.client_eval_indices
        if isinstance(shards, NaturalShards):  # which samples are held out depends on the client's number
            dataset.client_ids, order = shards.ids, shards.size_order
            kept, held_out = self._hold_out_all([shards[client] for client in order])
            ids = [shards.ids[client] for client in order]
            dataset.by_size = None if shards.is_in_size_order else Numbering(kept, held_out, ids)
        return dataset

    @cached_property
    def labels(self) -> np.ndarray:
        """The class of each training sample, int64 ``[S]``."""
        train = self.datasets.train
        if self._given_labels is None:
            return labels_of(train)
        if isinstance(self._given_labels, str):
            return as_labels(column_of(train, self._given_labels), f"column {self._given_labels!r}")
        return one_for_each(self._given_labels, len(train))  # type: ignore[arg-type]

    @property
    def num_classes(self) -> int:
        """K, the largest training label plus one."""
        return int(self.labels.max()) + 1

    @property
    def label_counts(self) -> np.ndarray:
        """Training samples of each client and class, int64 ``[N, K]``, without what the clients hold out."""
        labels = self.train_dataset.labels if isinstance(self.partitioner, ConceptShift) else self.labels
        return label_counts(self.train_dataset.client_indices, labels, self.num_classes)

    def train_dataloader(self) -> DataLoader[Any]:
        """Over all training samples; a federated strategy reads ``dataset.client_indices`` and samples per client."""
        self._warn_of_divided_persons()
        sampler = self._sampler_of_plain_fit()
        return DataLoader(
            self.train_dataset,
            batch_size=self.batch_size,
            shuffle=sampler is None,
            sampler=sampler,
            drop_last=self.drop_last,
            num_workers=self.num_workers,
            persistent_workers=self.num_workers > 0,
            collate_fn=self.collate_fn,
        )

    def _sampler_of_plain_fit(self) -> Iterable[int] | None:
        trainer, held_out = self.trainer, self.client_eval_split and self.train_dataset.client_eval_indices
        if not held_out or self.datasets.val is not None or trainer is None or hasattr(trainer.strategy, "federation"):
            return None
        from lightning_fed.data.plain_fit import training_sampler

        samples = np.setdiff1d(np.arange(len(self.train_dataset)), np.concatenate(held_out)).tolist()
        return training_sampler(trainer, samples, len(self.train_dataset), self.batch_size, self.drop_last)

    @cached_property
    def _val_by_client(self) -> Dataset[Any] | None:
        return self._by_client(self.datasets.val)

    @cached_property
    def _test_by_client(self) -> Dataset[Any] | None:
        return self._by_client(self.datasets.test)

    @cached_property
    def test_dataset(self) -> Dataset[Any] | None:
        """The test set if there is a client column, so that a strategy can check its clients before training."""
        return None if self.client_column is None else self._test_by_client

    def _by_client(self, dataset: Any) -> Dataset[Any] | None:
        column = self.client_column
        if dataset is None or column is None or hasattr(dataset, "client_indices"):
            return dataset
        if not has_column(dataset, column):
            if self._validates_by_id:
                rank_zero_warn(f"An evaluation set has no column {column!r}, so it is common to all clients.")
            return dataset
        try:
            values = column_of(dataset, column)
        except ValueError as error:
            rank_zero_warn(f"{error} Until then, this evaluation set is common to all clients.")
            return dataset
        rows = rows_by_value(values)
        if (train := self.train_dataset).client_ids is not None:
            split = FederatedDataset(dataset, rows)
            split._is_split_by_column = True
            return split
        if not isinstance(self.partitioner, ByColumn):  # a subclass has a `client_column` of its own
            return dataset
        # Each client holds several values.
        shards = zip(train.client_indices, train.client_eval_indices or train.client_indices)
        owner = {
            str(value): client
            for client, parts in enumerate(shards)
            for value in {*self._client_values[np.concatenate(parts)].tolist()}
        }
        if not owner.keys() >= {*map(str, rows)}:
            return dataset
        rows = rows_by_value(np.array([owner[str(value)] for value in values.tolist()]))
        return FederatedDataset(dataset, [rows.get(client, []) for client in range(self.num_clients)])

    def convert_datasets(self, convert: Callable[[Any, str], Dataset[Any]]) -> None:
        """Replace each dataset with ``convert(dataset, name)``, which has the same samples in another form.

        :meta private:
        """
        if isinstance(self.partitioner, Shift):
            raise ValueError(f"{type(self.partitioner).__name__} does not apply to tables. Use another partitioner.")
        partitioned = self.train_dataset
        named = zip(self.datasets, ("train", "val", "test"))
        converted: list[Any] = [None if dataset is None else convert(dataset, name) for dataset, name in named]
        self.datasets = Splits(*converted)
        partitioned.dataset, partitioned._labels, self._given_labels = self.datasets.train, None, None
        vars(partitioned).pop("labels", None)
        for name in ("labels", "_val_by_client", "_test_by_client", "test_dataset"):
            vars(self).pop(name, None)

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        """Over the validation set, or else all that clients hold out; without either, Lightning does not validate."""
        # With ByColumn and num_clients, personal models are validated on held-out samples even beside a validation set.
        val = self.datasets.val if self.client_eval_split and not self._validates_by_id else self._val_by_client
        if val is None and self.client_eval_split and (held_out := self.train_dataset.client_eval_indices):
            val = Subset(self.train_dataset, samples) if (samples := np.concatenate(held_out).tolist()) else None
            if val is not None and self._validates_by_id and (ids := self.train_dataset.client_ids):
                rows = np.split(np.arange(len(samples)), np.cumsum([*map(len, held_out)])[:-1])
                val = FederatedDataset(val, dict(zip(ids, rows)))
        return [] if val is None else self._evaluation_loader(val)

    def test_dataloader(self) -> DataLoader[Any]:
        """Over the test set."""
        if self._test_by_client is None:
            raise ValueError(f"{type(self).__name__} has no test data: pass test=..., or do not call test or predict.")
        return self._evaluation_loader(self._test_by_client)

    def predict_dataloader(self) -> DataLoader[Any]:
        """Over the test set."""
        return self.test_dataloader()

    def _evaluation_loader(self, dataset: Dataset[Any]) -> DataLoader[Any]:
        return DataLoader(
            dataset, batch_size=self.eval_batch_size, num_workers=self.num_workers, collate_fn=self.collate_fn
        )

    def _hold_out_all(self, shards: Sequence[np.ndarray]) -> tuple[list[np.ndarray], list[np.ndarray]]:
        from lightning_fed.data.hold_out import split_at_random, split_by_person

        classes = None
        if self._model_split is not None:
            from lightning_fed.data.identifiers import number_classes

            classes = number_classes(self._raw_rows, self._model_split["target"])
        if (persons := self.persons) is None and classes is None:
            return split_at_random(shards, self.client_eval_split, self.seed)
        return split_by_person(shards, self.client_eval_split, self.seed, persons, classes)

    def use_split(self, split: Mapping[str, Any] | None) -> None:
        """Hold out rows for a model's ``target`` and declared ``inputs``, or at random for None.

        The model keeps ``split`` in its checkpoints, so that a resumed run holds out the same rows.

        :meta private:
        """
        if is_path_list(self.datasets.train):
            raise ValueError(
                "train is a list of files, which needs client_column. Set it, or pass a folder or pattern."
            )
        if split == self._model_split:
            return
        dataset = self.train_dataset
        self._model_split = split
        vars(self).pop("identifiers", None)
        if self._split_of is None or self._split_of[1] is not dataset.client_eval_indices:  # none, or the user's own
            return
        shards, before = self._split_of[0], dataset.client_indices
        dataset.client_indices, held_out = self._hold_out_all(shards)
        dataset._hold_out(held_out, dataset._eval_dataset)
        self._split_of = shards, dataset.client_eval_indices
        if self._was_read_early and not all(map(np.array_equal, before, dataset.client_indices)):
            rank_zero_warn("The model has chosen the held-out rows anew. Read train_dataset's indices after the fit.")
        if split is not None and (person := self.identifiers.person):
            rank_zero_info(f"Rows with the same {person!r} are held out together (see person_column).")

    @cached_property
    def _raw_rows(self) -> Any:
        from lightning_fed.files.table_formats import as_table

        return table_in(self.datasets.train) or as_table(self.datasets.train, "train")

    @cached_property
    def identifiers(self) -> Identifiers:
        """The columns of the training table that identify rows or persons.

        :meta private:
        """
        from lightning_fed.data.identifiers import Identifiers, find_identifiers

        found = find_identifiers(self._raw_rows, self.client_column, **(self._model_split or {}))
        if self._person_column is None:
            return found
        person = self._raw_rows.require(self._person_column) if self._person_column else None
        return Identifiers(sorted({*found.columns, *filter(None, [person])}), person)

    @property
    def persons(self) -> np.ndarray | None:
        """The person of each training sample ``[S]``, if persons are held out whole.

        :meta private:
        """
        if not (self._person_column or self._model_split) or self.identifiers.person is None:
            return None
        from lightning_fed.data.identifiers import number_persons

        return number_persons(self._raw_rows, self.identifiers.person)

    def _warn_of_divided_persons(self) -> None:
        is_random = self.client_eval_split and self._model_split is None and self._person_column is None
        if is_random and table_in(self.datasets.train) and (person := self.identifiers.person):
            rank_zero_warn(
                f"Rows with the same {person!r} can be both trained on and held out, which inflates validation scores. "
                f"For a new run, set person_column={person!r} to keep them together, or False to confirm this."
            )


def column_to_read(partitioner: Partitioner) -> str | None:
    """The column of the data that a partitioner gets in place of the labels, if any."""
    if isinstance(partitioner, ConceptShift):
        return column_to_read(partitioner.partitioner)
    if isinstance(partitioner, ByDomain) and partitioner.attribute is None and isinstance(partitioner.column, str):
        return partitioner.column
    return partitioner.column if isinstance(partitioner, ByColumn) else None


def client_options(arguments: Mapping[str, Any], default_partitioner: Partitioner | None = None) -> dict[str, Any]:
    """Select the arguments that a built-in data module passes on to :class:`ClientDataModule`.

    Subclasses cannot use ``**kwargs`` for them: they accept them by position, with defaults of their own.
    """
    names = ("num_clients", "batch_size", "eval_batch_size", "num_workers", "client_eval_split", "drop_last", "seed")
    partitioner = default_partitioner if arguments["partitioner"] is None else arguments["partitioner"]
    return {name: arguments[name] for name in names} | {"partitioner": partitioner}
