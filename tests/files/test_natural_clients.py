"""Natural clients come from files and Python values, keep their ids, and resume in the order that they had."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from federations import Classifier, samples, silent_trainer
from lightning.pytorch import seed_everything
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import AvailabilityTrace, GossipStrategy, MoDeSTStrategy, VirtualClock
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.data import ClientDataModule, ClientLoaders, FederatedDataset, LabelFlip, labels_of
from lightning_fed.data.labels import labels_in_batches
from lightning_fed.features.wandb_logging.clients import client_table
from lightning_fed.federation.checkpoints import saving
from lightning_fed.partition import ByAttribute
from lightning_fed.report.run_page import federation_sections
from lightning_fed.topology import GraphFile

SITES = ["Zürich", "Genève", "Zürich", "Zürich", "Genève"]
EXPECTED = [[1, 4], [0, 2, 3]]
COLUMN = "".join(f"{site}\n" for site in SITES)
TABLE = "".join(f"{number}.png,{site},cat\n" for number, site in enumerate(SITES))


def shards(attribute: Any, **settings: Any) -> list[list[int]]:
    return [shard.tolist() for shard in ByAttribute(attribute, **settings)(np.zeros(5), 2, 0)]


@pytest.mark.filterwarnings("ignore:.*(Windows-1252|are not used)")
@pytest.mark.parametrize(
    ("text", "column"),
    [
        (COLUMN, None),
        ("Sites in May\n\nplace\n" + COLUMN, None),
        ("site\n1\n0\n1\n1\n0\n", None),
        (COLUMN.replace("Genève", "Genève, GE"), None),
        (pd.Series(SITES, name="site").to_csv(), None),
        ("file,site,class\n" + TABLE, None),
        (TABLE, 1),
        ("file,place,class\n" + TABLE, 1),
        ("file;Place;class\n" + TABLE.replace(",", ";"), "place"),
        ("file,Client ID,class\n" + TABLE, None),
    ],
)
def test_attribute_files(tmp_path: Path, text: str, column: Any) -> None:
    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        (tmp_path / "sites.csv").write_text(text, encoding=encoding)
        assert shards(tmp_path / "sites.csv", column=column) == EXPECTED


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TABLE, "line 1: there are 3 columns"),
        (TABLE.replace(",", " "), "another value on every line"),
        ("site\n1\n0\n1\n1\n", "has 4 values from line 2 on, but there are 5"),
        (COLUMN + "Genève\n", "has 6 values from line 1 on"),
        ("Ulm\nBern\nUlm\nULM\nBern\n", "line 4: 'ULM' differs from 'Ulm'"),
        ("NaN\n0\n1\n1\n0\n", "line 1: the value is missing"),
        ("1\n0\n#N/A\n1\n0\n", "line 3: the value is missing"),
    ],
)
def test_bad_attribute_files(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "sites.csv").write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=f"sites.csv'.*{message}"):
        shards(tmp_path / "sites.csv")


def test_equivalent_characters_are_one_value(tmp_path: Path) -> None:
    text = COLUMN.replace("ü", "u\N{COMBINING DIAERESIS}", 1).replace("G", "\N{FULLWIDTH LATIN CAPITAL LETTER G}", 1)
    (tmp_path / "sites.csv").write_text(text, encoding="utf-8")
    assert shards(tmp_path / "sites.csv") == EXPECTED


def test_python_values() -> None:
    column = pd.Series(SITES, index=[9, 8, 7, 6, 5])
    forms = [column, column.values, column.astype("category"), column.to_frame(), dict(enumerate(SITES))]
    for values in (*forms, torch.tensor([7, 3, 7, 7, 3]), ["s10", "s2", "s10", "s10", "s2"]):
        assert shards(values) == EXPECTED
    for missing in (None, float("nan")):
        with pytest.raises(ValueError, match="no value for 1 samples, first for sample 4"):
            shards([*SITES[:4], missing])
    dataset = FederatedDataset(samples(5), {"10": {3, 0, 2}, "2": torch.tensor([1, 4])})
    assert [shard.tolist() for shard in dataset.client_indices] == EXPECTED and dataset.client_ids == ["2", "10"]
    data = ClientDataModule(samples(3), num_clients=1, labels=pd.Series([2, 0, 1], dtype="Int64"))
    assert data.labels.tolist() == [2, 0, 1]


def test_an_index_or_a_path_is_not_a_label() -> None:
    x, y, index = torch.zeros(6, 2), torch.tensor([2, 0, 1, 1, 0, 2]), torch.arange(6)
    indexed, named = TensorDataset(x, y, index), [(x[n], int(y[n]), f"{n}.png") for n in range(6)]
    for dataset in (indexed, [*zip(x, y, index.flip(0))], named, TensorDataset(x, index, y)):
        assert labels_of(dataset).tolist() == labels_in_batches(DataLoader(dataset, 4), "data").tolist() == y.tolist()
    assert LabelFlip(FederatedDataset(indexed, [range(6)]), {0}, 3)[7][1:] == (2, 1)
    for dataset in (TensorDataset(x, y, y, index), TensorDataset(x, y.float(), index)):
        with pytest.raises(ValueError, match="is an index or a name, and it is not clear which is the class"):
            labels_of(dataset)


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32, torch.bool])
def test_a_column_of_labels_before_an_index(dtype: torch.dtype) -> None:
    x, y = torch.zeros(6, 2), torch.tensor([1, 0, 1, 1, 0, 0])
    for index in (torch.arange(6), torch.arange(6).flip(0)):
        data = TensorDataset(x, y[:, None].to(dtype), index)
        for found in (labels_of(data), labels_of([*data]), labels_in_batches(DataLoader(data, 4), "data")):
            assert found.tolist() == y.tolist()
        assert LabelFlip(FederatedDataset(data, [range(6)]), {0}, 2)[7][1:] == (1, index[1])
    assert labels_of([*zip(x, (torch.arange(6) / 2).to(dtype)[:, None], y)]).tolist() == y.tolist()


IDS = np.repeat(range(4), [5, 10, 20, 10])


def test_ids_keep_their_numbers(tmp_path: Path) -> None:
    ids = np.repeat(range(12), range(1, 13))
    np.savetxt(tmp_path / "ids.csv", ids, fmt="%d")
    for attribute in (ids, tmp_path / "ids.csv"):
        assert [ids[shard[0]] for shard in ByAttribute(attribute)(ids, 12, 0)] == [*range(12)]
    assert [IDS[shard[0]] for shard in ByAttribute(IDS, order="size")(IDS, 4, 0)] == [2, 1, 3, 0]


def held_out(order: Any) -> Any:
    partitioner = ByAttribute(IDS, order=order)
    return ClientDataModule(samples(45), num_clients=4, partitioner=partitioner, client_eval_split=0.2).train_dataset


def flipped(order: Any) -> Any:
    return LabelFlip(FederatedDataset(samples(45), ByAttribute(IDS, order=order)(IDS, 4, 0)), [0], 4)


def fit(dataset: Any, epochs: int, start: Path | None = None, module: Any = Classifier) -> Any:
    seed_everything(0, verbose=False)
    trainer = silent_trainer(GossipStrategy(num_clients=4, local_steps=1), max_epochs=epochs, limit_val_batches=0)
    trainer.fit(module(norm=False), DataLoader(dataset, 4), ckpt_path=start)
    return trainer


class EarlyRequest(Classifier):
    def setup(self, stage: str) -> None:
        self.total_steps = self.trainer.estimated_stepping_batches


@pytest.mark.parametrize("make", [held_out, flipped])
def test_an_earlier_run_keeps_its_order(make: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    header_of = saving.header_of

    def earlier_header(*arguments: Any, **keywords: Any) -> dict[str, Any]:
        return {name: value for name, value in header_of(*arguments, **keywords).items() if name != "numbers_by_size"}

    with monkeypatch.context() as patch:
        patch.setattr(saving, "header_of", earlier_header)
        fit(make("size"), 1).save_checkpoint(tmp_path / "1.ckpt")
    for epochs in (2, 3):  # the second time from a checkpoint of this release
        with pytest.warns(UserWarning, match="stay numbered by size"):
            resumed = fit(dataset := make("id"), epochs, tmp_path / f"{epochs - 1}.ckpt")
        resumed.save_checkpoint(tmp_path / f"{epochs}.ckpt")
    assert torch.equal(resumed.strategy.bank.rows.matrix, fit(make("size"), 3).strategy.bank.rows.matrix)
    np.testing.assert_equal(dataset.client_eval_indices, make("size").client_eval_indices)
    np.testing.assert_equal(fit(dataset, 1).strategy.shards, make("id").client_indices)
    with pytest.raises(ValueError, match="Pass order='size'"):
        fit(make("id"), 2, tmp_path / "1.ckpt", EarlyRequest)


def test_loaders_by_id_are_sorted_like_the_nodes_of_a_graph():
    datasets = {"site10": samples(3), "site2": samples(5)}
    data = ClientLoaders(datasets, sizes=[30, 50], batch_size=2)
    assert (data.client_ids, data.sizes) == (["site2", "site10"], [50, 30])
    assert data.loader(0).dataset is datasets["site2"]


@pytest.mark.integration
@pytest.mark.parametrize("source", ["partition", "loaders"])
def test_plots_reports_and_tables_show_ids(tmp_path, monkeypatch, source):
    sizes, figures = {"Zug": 4, "$a_$ <b>": 8, "Bern": 6}, {}
    ids = ["$a_$ <b>", "Bern", "Zug"]
    if source == "partition":
        partitioner = ByAttribute(np.repeat([*sizes], [*sizes.values()]))
        data = ClientDataModule(samples(18), num_clients=3, partitioner=partitioner)
    else:
        data = ClientLoaders({name: samples(size) for name, size in sizes.items()}, batch_size=2)

    def draw(figure, path, **_):
        figure.draw_without_rendering()
        figures[path.stem] = figure

    monkeypatch.setattr("matplotlib.figure.Figure.savefig", draw)
    trainer = silent_trainer(GossipStrategy(num_clients=3), max_epochs=1, callbacks=[FederationMonitor(str(tmp_path))])
    trainer.fit(Classifier(), data)

    shown = [r"\$a_\$ <b>", *ids[1:]]
    assert [text.get_text() for text in figures["topology"].axes[0].texts] == shown
    if source == "partition":
        assert [text for label in figures["labels"].axes[1].get_xticklabels() if (text := label.get_text())] == shown
    sections = {each.title: each for each in federation_sections(FederationSummary.read(tmp_path / "federation.json"))}
    assert sections["Data distribution"].plots[0].numbers[1:] == [[name, str(sizes[name])] for name in ids]
    assert sections["Communication topology"].plots[0].numbers[2] == ["Bern", "$a_$ <b>, Zug"]
    assert sections["Client ids"].table[3] == ["Zug", "client_2"]
    columns, rows = client_table(trainer.strategy.fit, trainer)
    assert columns[:3] == ["client", "id", "samples"] and rows[1][:3] == [1, "Bern", 6]


def fit_with_file(tmp_path, kind, text, ids, **partition):
    (path := tmp_path / "file.csv").write_text(text)
    strategy = {
        "graph": lambda: GossipStrategy(GraphFile(path), num_clients=3),
        "devices": lambda: GossipStrategy(num_clients=3, clock=VirtualClock(devices_csv=str(path))),
        "trace": lambda: MoDeSTStrategy(sample_size=2, num_clients=3, availability=AvailabilityTrace(str(path))),
    }[kind]()
    data = ClientDataModule(samples(12), num_clients=3, partitioner=ByAttribute(np.repeat(ids, [2, 4, 6]), **partition))
    silent_trainer(strategy, max_epochs=1).fit(Classifier(), data)
    return strategy


@pytest.mark.parametrize(
    ("kind", "text", "order", "message"),
    [
        ("graph", "a b\nb z", "id", "'z' stands for client 2, whose id in the data is 'c'. Correct the id"),
        ("graph", "a b\nb c", "size", "'a' stands for client 0, whose id in the data is 'c'. Remove order='size'"),
        ("devices", "client,seconds_per_step,upload,download\na,1,1,1\nB,1,1,1\nc,1,1,1", "id", "'B' stands for"),
    ],
)
def test_a_file_must_mean_the_same_clients_by_their_ids(tmp_path, kind, text, order, message):
    with pytest.raises(ValueError, match=message):
        fit_with_file(tmp_path, kind, text, ["a", "b", "c"], order=order)


@pytest.mark.filterwarnings("error:.*stands for client")
@pytest.mark.parametrize(
    ("text", "ids"), [("a b\nb c", ["a", "b", "c"]), ("0 1\n1 2", [1, 2, 3]), ("x y\ny z", ["a", "b", "c"])]
)
def test_a_graph_has_the_ids_or_numbers_or_names_of_its_own(tmp_path, text, ids):
    assert fit_with_file(tmp_path, "graph", text, ids).topology.graph(3).degree[1] == 2


def test_a_partial_trace_whose_numbers_look_like_ids_warns(tmp_path):
    with pytest.warns(UserWarning, match="1 stands for client 1, whose id in the data is '2'. A file that omits"):
        fit_with_file(tmp_path, "trace", "client,from,to\n1,0,inf\n2,0,inf", [1, 2, 3])


def test_a_class_that_never_repeats_gets_a_warning() -> None:
    with pytest.warns(UserWarning, match="may be an index"):
        labels_of(TensorDataset(torch.zeros(6, 2), torch.rand(6, 1), torch.arange(6).flip(0)))
