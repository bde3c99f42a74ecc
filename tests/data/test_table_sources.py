"""Tables give the same samples and clients in every format, or an error without the records."""

from __future__ import annotations

import io
import json
import re
import tracemalloc
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

from lightning_fed import AvailabilityTrace
from lightning_fed.cli import FederatedCLI, merge
from lightning_fed.data import ClientDataModule, labels_of
from lightning_fed.data.labels import labels_in_batches
from lightning_fed.files.columns import read_numbers
from lightning_fed.files.numbers import NumberFormat
from lightning_fed.files.table_formats import as_table
from lightning_fed.modules import TabularModel
from lightning_fed.partition import ByAttribute, ByColumn

pytestmark = pytest.mark.usefixtures("in_tmp_path")

CSV = "site,dose,cost,name\nNA,0.5,1500,Zoë\n007,,20,Secret\nNA,2.25,30,Ann\n7,1.0,40,Bo\n"
FRAME = pd.read_csv(io.StringIO(CSV), keep_default_na=False, na_values=[""])


def written(text, name="rows.csv", encoding="utf-8"):
    Path(name).write_bytes(text.encode(encoding))
    return name


def assert_is_the_table(source):
    data = ClientDataModule(source, client_column="site")
    assert data.num_clients == 3 and data.train_dataset.client_ids == ["007", "7", "NA"]
    assert [shard.tolist() for shard in data.train_dataset.client_indices] == [[1], [3], [0, 2]]
    _, dose, cost, name = next(iter(DataLoader(data.train_dataset, 4))).values()
    torch.testing.assert_close(dose, torch.tensor([0.5, torch.nan, 2.25, 1]), equal_nan=True)
    assert cost.tolist() == [1500, 20, 30, 40] and name == ["Zoë", "Secret", "Ann", "Bo"]


@pytest.mark.filterwarnings("ignore:.*Windows-1252")
@pytest.mark.parametrize(
    "text",
    [
        *(CSV.replace(",", separator) for separator in (",", ";", "\t", "|", " , ")),
        *(CSV.replace("\n", ending) for ending in ("\r\n", "\r", ",\n", "\n,,,\n\n", "\n# note\n")),
        "Patients, May,,\n\n" + CSV.replace("site", "SITE"),
        "sep=;\n" + CSV.replace(",", ";").replace(".", ",").replace("1500", "1.500"),
        CSV.replace("1500", '"1,500"').replace(",,", ",NA,"),
        re.sub(r"[^,\n]+", r' "\g<0>"', CSV),
        FRAME.to_csv(),
    ],
)
def test_spreadsheet_variants(text):
    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        assert_is_the_table(written(text, encoding=encoding))


def test_other_formats():
    FRAME.set_axis([9, 3, 4, 1]).to_parquet("rows.parquet")
    FRAME.to_json("rows.jsonl", orient="records", lines=True)
    FRAME.to_json("rows.json", orient="records")
    frames = FRAME, FRAME.set_index("site"), FRAME.astype({"site": "category"}), pa.Table.from_pandas(FRAME)
    for source in (Path("rows.parquet"), "rows.jsonl", "rows.json", *frames):
        assert_is_the_table(source)
    assert ByAttribute("rows.parquet")(np.zeros(4), 3, 0).ids == ["007", "7", "NA"]


def test_a_leaf_folder():
    for user, x in (("b", [[0, 1], [1, 1]]), ("a", [[0.5, 1]])):
        written(json.dumps({"users": [user], "user_data": {user: {"x": x, "y": [len(x)] * len(x)}}}), f"{user}.json")
    data = ClientDataModule(Path.cwd(), client_column="user", labels="y")
    assert data.label_counts.tolist() == [[0, 1, 0], [0, 0, 2]]
    assert next(iter(DataLoader(data.train_dataset, 3)))["x"].tolist() == [[0.5, 1], [0, 1], [1, 1]]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CSV.replace("site", "sites"), "no column 'site'. Did you mean 'sites'"),
        (CSV.split("\n", 2)[2], "no column 'site'.* begins with a header"),
        (CSV.replace("007", "\n"), "line 4: column 'site' has no value"),
        (CSV.replace("Zoë", '"a\nb"').replace("20", "Secret"), "line 4: column 'cost' has text among its numbers"),
        (CSV.replace("20", "2,0"), "line 3: 5 fields, but line 1 has 4"),
        (CSV.replace(",20", ""), "line 3: 3 fields, but line 1 has 4"),
        (CSV.replace("Secret", '"Secret'), "line 3: a quotation mark is not closed"),
        (CSV.replace("name", "dose"), "line 1: columns 2 and 4 have the same name"),
        (CSV + "Total,3.75,1590,\n", "line 6: the last row is a total"),
        (CSV.replace("007", "na"), "'NA' and 'na' two clients"),
        ("site;cost\na;1.500\na;2\n", "line 2: column 'cost' .* decimals or thousands"),
        ("site,cost\nSecret,1\nAnn,2\n", "each sample a client of its own"),
        ("site,cost\n", "has no rows"),
    ],
)
def test_errors_name_the_place_but_no_record(text, message):
    with pytest.raises(ValueError, match=message) as error:
        ClientDataModule(written(text), client_column="site").train_dataset.dataset.numbers("cost")
    assert "Secret" not in str(error.value)


def test_other_errors_show_no_record():
    for call in (
        lambda: ClientDataModule({"Secret"}, num_clients=1),
        lambda: labels_of([(0, "Secret"), (0, "Ann")]),
        lambda: ByAttribute(written("Secret,a\nAnn,b\n"))(np.zeros(2), 2, 0),
        lambda: as_table(written('{"name": Secret}', "rows.jsonl"), "train"),
    ):
        with pytest.raises(ValueError) as error:
            call()
        assert "Secret" not in str(error.value)


@pytest.mark.parametrize("evidence", ["0.5", "0,5"])
def test_columns_read_numbers_as_single_fields_do(evidence):
    fields = [evidence, "1,500", "-1.500", "+2", "1e+3", "1 000", "1'000", "1_0", "-Inf", "\N{MINUS SIGN}3"]
    expected = [NumberFormat(fields, ";").read(field, "") for field in fields]
    assert read_numbers(pa.chunked_array([fields]), set, ";")[0].tolist() == expected


@pytest.mark.parametrize(("num_clients", "expected"), [(None, [[1], [0, 2]]), (2, [[0, 2], [1]])])
def test_evaluation_sets_are_split_by_the_client_column(num_clients, expected):
    val = FRAME.iloc[[0, 3, 2]]
    data = ClientDataModule(FRAME, val, val.to_dict("records"), num_clients=num_clients, partitioner=ByColumn("site"))
    for loader in (data.val_dataloader(), data.test_dataloader()):
        assert [rows.tolist() for rows in loader.dataset.client_indices] == expected
        assert loader.dataset.client_ids == (None if num_clients else ["7", "NA"])
    common = [{"dose": 1.0}]
    with pytest.warns(UserWarning, match="no column 'site', so it is common"):
        assert ClientDataModule(FRAME, common, client_column="site").val_dataloader().dataset is common


def test_labels_may_be_words_or_a_column_vector():
    x, y = torch.zeros(3, 2), torch.tensor([[1], [0], [1]])
    words = [*zip(x, ["dog", "cat", "dog"])]
    for dataset in (TensorDataset(x, y), TensorDataset(x, y.float()), [*zip(x, y.numpy())]):
        assert labels_of(dataset).tolist() == labels_in_batches(DataLoader(dataset, 2), "data").tolist() == [1, 0, 1]
    assert labels_of(words).tolist() == [1, 0, 1]
    for call in (lambda: labels_of(TensorDataset(x, y * 1e5)), lambda: labels_in_batches(DataLoader(words, 2), "data")):
        with pytest.raises(ValueError, match="one integer per sample"):
            call()


class Records(Dataset):
    def __init__(self, sites: int):
        self.sites = sites

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return {"site": index % self.sites}


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_a_config_names_a_class_a_function_or_a_path():
    sources = {
        "train": {"class_path": f"{__name__}.Records", "init_args": {"sites": 4}},
        "val": {"class_path": "datasets.Dataset.from_dict", "init_args": {"mapping": {"site": [0, 1]}}},
        "test": written(CSV),
    }
    config = json.dumps({"class_path": "ClientDataModule", "init_args": {**sources, "client_column": "site"}})
    data = FederatedCLI(["--model=ImageClassifier", f"--data={config}"], run=False).datamodule
    assert data.num_clients == 4 and [*map(len, data.datasets[:3])] == [12, 2, 4]


def test_readers_keep_no_python_object_per_row():
    path = written("client,from,to\n" + "".join(f"{n % 10},{n},{n + 5}\n" for n in range(100_000, 120_000)))
    for read in (
        lambda: next(AvailabilityTrace(path).changes(10, 0)),
        lambda: ByAttribute(path, column="client")(np.zeros(20_000), 10, 0),
        lambda: as_table(path, "train")[0],
    ):
        read()  # imports
        tracemalloc.start()
        read()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 8 * Path(path).stat().st_size


def test_a_column_after_the_label_is_not_taken_for_it():
    x, y = torch.zeros(4, 3), torch.arange(4) % 2
    assert labels_of(list(zip(x, x, y[:, None]))).tolist() == [0, 1, 0, 1]
    for dataset in (list(zip(x, y, torch.ones(4, 1))), TensorDataset(x, y, y[:, None]), TensorDataset(x, y, x[:, 0])):
        with pytest.raises(ValueError, match="Pass labels="):
            labels_of(dataset)


def test_a_data_module_that_was_pickled_without_table_options_validates():
    data = ClientDataModule(TensorDataset(torch.zeros(8, 3)), num_clients=2, client_eval_split=0.25)
    del data._validates_by_id, data._drop_missing, data.counts_clients
    assert len(data.val_dataloader().dataset) == 2


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_the_clients_of_a_table_merge_with_validation_data():
    rows = written("site,x,y\n" + "".join(f"{'ab'[k % 2]},{k / 7},{'pq'[k > 20]}\n" for k in range(40)))
    options = f"--data.train={rows} --data.client_column=site --model.target=y --trainer.max_epochs=1"
    FederatedCLI(["fit", "--config=table.yaml", "--trainer.callbacks=[]", *options.split()])
    (checkpoint,) = Path("runs/table/version_0/checkpoints").glob("*.ckpt")
    merge.main([f"--checkpoints={checkpoint}", "--config=runs/table/version_0/config.yaml", "--out=soup.ckpt"])
    fitted, merged = (TabularModel.load_from_checkpoint(path).predict(rows) for path in (checkpoint, "soup.ckpt"))
    pd.testing.assert_frame_equal(merged, fitted, atol=1e-5)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('text,y\na,0\n"# Title\nbody",1\n# note\n#2,\nb,0\n', "line 3 and 1 more: a row that begins with #"),
        ("text\na\n#tag of the day\nb\n", "line 3: a row that begins with #"),
        ('text\ty\na\t0\n"b\t1\nc\t0\nd" e\t1\n', "line 3: a field that begins with a quotation mark"),
    ],
)
def test_rows_that_may_be_lost_warn(text, words):
    with pytest.warns(UserWarning, match=words):
        assert len(as_table(written(text), "train")) == 2


@pytest.mark.filterwarnings("error")
def test_notes_and_quoted_line_breaks_do_not_warn():
    assert len(as_table(written('text\ty\n"a\nb"\t0\n# note\t\n#note\nc\t1\n'), "train")) == 2


def test_a_header_in_a_comment_warns(recwarn):
    as_table(written("# by Ann, May\na,b\n1,2\n"), "train")
    as_table(written("# spectra\n400,410\n1,2\n"), "train")
    assert not recwarn
    np.savetxt("rows.csv", np.arange(9).reshape(3, 3), delimiter=",", header="title\na,b,y")
    with pytest.warns(UserWarning, match="line 2: .* remove its #"):
        assert len(as_table("rows.csv", "train")) == 2


def workbook(rows):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in rows:
        book.active.append(row)
    book.create_sheet("Notes").append(["=1+1"])
    book.save("rows.xlsx")
    return "rows.xlsx"


@pytest.mark.parametrize("write", [workbook, lambda rows: written("\n".join(map(",".join, rows)))])
def test_a_repeated_header_warns(write):
    with pytest.warns(UserWarning, match="line 3: this row repeats the header"):
        assert len(as_table(write([["text", "label"], ["text", "good"]] * 2), "train")) == 3


def test_json_files_that_spell_a_column_differently_warn():
    written('[{"Age": 1, "y": 0}]', "a.json")
    written('[{"age": 2, "y": 1}]', "b.json")
    with pytest.warns(UserWarning, match=r"\['Age', 'age'\] are separate columns.* '\*.json'"):
        assert as_table(".", "train").column_names == ["Age", "y", "age"]
    assert as_table("*.json", "train").numbers("age").tolist() == [1, 2]


@pytest.mark.parametrize(
    ("cell", "warns"),
    [
        (rb"\g<0>", True),
        (b'<c r="B2" t="str"><f>A2</f></c>', True),
        (b'<c r="B2" t="str"><f>""</f><v></v></c>', False),
        (b'<c r="B2"><f>A2</f><v>1</v></c>', False),
    ],
)
def test_formulas_without_results_warn(cell, warns, recwarn):
    with zipfile.ZipFile(workbook([["a", "b"], [1, "=A2"], [2, 2]])) as old, zipfile.ZipFile("new.xlsx", "w") as new:
        for name in old.namelist():
            new.writestr(name, re.sub(b'<c r="B2".*?</c>', cell, old.read(name)))
    as_table("new.xlsx", "train")
    assert sum("without stored results" in str(each.message) for each in recwarn) == warns


def test_points_that_another_column_makes_thousands_warn(recwarn):
    assert as_table(written("dose;x\n1.500;1,2\n"), "train").numbers("dose") == [1500]
    assert as_table(written('dose,x\n1.5000,"1,2"\n'), "train").numbers("dose") == [1.5]
    assert not recwarn
    with pytest.warns(UserWarning, match="points in column 'dose' separate thousands"):
        assert as_table(written('dose,x\n1.500,"1,2"\n'), "train").numbers("dose") == [1500]
