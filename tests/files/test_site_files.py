"""A table is the same in a file per site, compressed, or in a workbook."""

from __future__ import annotations

import zipfile
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from lightning_fed.cli import FederatedCLI
from lightning_fed.data import ClientDataModule
from lightning_fed.files.columns import plain_numbers, read_numbers
from lightning_fed.files.table_formats import as_table

pytestmark = pytest.mark.usefixtures("in_tmp_path")

ROWS = pd.DataFrame({"dose": [0.5, 1.125, None, 2.25, 3.125], "site": [*["007"] * 3, "NA", "NA"], "name": [*"ëbcde"]})
FIRST, SECOND = ROWS[:3], ROWS[3:]


def assert_is_the_table(source):
    data = ClientDataModule(source, source, client_column="site")
    assert data.train_dataset.client_ids == ["007", "NA"]
    for dataset in (data.train_dataset, data.val_dataloader().dataset):
        pd.testing.assert_frame_equal(pd.DataFrame([*dataset]), ROWS, check_dtype=False, check_like=True)


def test_each_site_saves_in_its_own_way():
    FIRST.to_csv("a.csv")
    SECOND.iloc[:, ::-1].rename(columns=str.upper).to_csv("b.CSV", sep=";", decimal=",", encoding="utf-16")
    for name in ("README.txt", "~$a.xlsx", "._a.csv"):
        Path(name).write_text("notes")
    for source in (".", "*", ["a.csv", Path("b.CSV")]):
        assert_is_the_table(source)
    Path("about.json").write_text('{"version": 1}')
    with pytest.warns(UserWarning, match="Skipped 1 file"):
        assert_is_the_table(".")
    SECOND.to_parquet("b.parquet")
    FIRST.to_excel("a.xlsx")
    for files in product(["a.csv", "a.xlsx"], ["b.CSV", "b.parquet"]):
        assert_is_the_table(files)


@pytest.mark.parametrize("layout", ["{}.csv.gz", "{}/rows.csv"])
def test_file_names_stand_for_the_client_column(layout):
    for site, rows in ROWS.groupby("site"):
        (path := Path(layout.format(site))).parent.mkdir(exist_ok=True)
        rows.drop(columns="site").to_csv(path)
    with pytest.warns(UserWarning, match="each file is a client"):
        assert_is_the_table(".")


def test_a_partitioned_parquet_folder():
    ROWS.to_parquet("rows", partition_cols=["site"])
    ROWS[:0].to_parquet("rows/site=NA/empty.parquet")
    Path("rows/_SUCCESS").touch()
    for source in ("rows", "rows/*/*.parquet"):
        assert_is_the_table(source)


def test_a_partition_that_loses_leading_zeros_warns():
    FIRST.to_parquet("rows.parquet", partition_cols=["site"])
    with pytest.warns(UserWarning, match="site=007 is read as the number 7"):
        as_table("rows.parquet", "rows")
    assert ClientDataModule("rows.parquet/**/*.parquet", client_column="site").train_dataset.client_ids == ["007"]


@pytest.mark.parametrize("name", ["t.csv.gz", "t.csv.bz2", "t.csv.xz", "t.zip", "t.xlsx", "t.parquet"])
def test_compressed_formats(name, monkeypatch):
    save = {"t.xlsx": "to_excel", "t.parquet": "to_parquet"}.get(name, "to_csv")
    getattr(ROWS, save)(name)
    assert_is_the_table(name)
    Path(name).write_bytes(Path(name).read_bytes()[:-30])
    with pytest.raises(ValueError, match="is complete"):
        as_table(".", "train")
    getattr(ROWS.assign(name=ROWS.name * 9000), save)(name)
    monkeypatch.setattr("lightning_fed.files.compressed.MAX_FILE_BYTES", 30_000)
    with pytest.raises(ValueError, match="30,000 bytes after decompression"):
        as_table(".", "train")


def test_sheets():
    with pd.ExcelWriter("one.xlsx") as book:
        pd.Series(["Exported", "in May"]).to_excel(book, sheet_name="Notes", index=False)
        ROWS.to_excel(book, sheet_name="Rows", startrow=2, startcol=4, index=False, na_rep="NA")
        book.sheets["Rows"]["E1"] = "Patients"
    assert_is_the_table("one.xlsx")
    with pd.ExcelWriter("two.xlsx") as book:
        FIRST.to_excel(book, sheet_name="A")
        SECOND.to_excel(book, sheet_name="B")
    assert_is_the_table(["two.xlsx#A", "two.xlsx#B"])
    for source in ("two.xlsx", "two.xlsx#C"):
        with pytest.raises(ValueError, match=r"sheets \['A', 'B'\]. Choose one, as in 'two.xlsx#A'"):
            as_table(source, "train")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("b.csv", "dose,site,name\n1,,x\nSecret,b,y\n", "b.csv, line 3: column 'dose' has text"),
        ("b.csv", "dosis,site,name\n1,b,x\n", r"b.csv lacks the columns \['dose'\].* has \['dosis'\]"),
        ("b.csv", "1,b,Secret\n2,b,x\n", "b.csv lacks .* has no header"),
        ("b.csv", "dose,site,name\n", "b.csv has no rows"),
        ("b.xls", "", "b.xls: .xls files are not supported"),
        ("a.tsv", "", "a.tsv has the same name"),
    ],
)
def test_errors_name_the_file(name, text, message):
    FIRST.to_csv("a.csv")
    Path(name).write_text(text)
    with pytest.raises(ValueError, match=message) as error:
        as_table(".", "train").drop_missing(["site"]).numbers("dose")
    assert "Secret" not in str(error.value)


def test_doubtful_files_get_a_warning():
    FIRST.to_csv("a.csv")
    for rows, message in ((ROWS, "repeats the rows"), (SECOND.drop(columns="dose"), "count as missing")):
        rows.to_csv("b.csv")
        with pytest.warns(UserWarning, match=message):
            assert len(as_table(".", "train").numbers("dose")) == 3 + len(rows)


def test_sources_without_one_table():
    Path("empty").mkdir()
    with zipfile.ZipFile("two.zip", "w") as archive:
        for name in ("a.csv", "b.csv", "__MACOSX/._a.csv"):
            archive.writestr(name, "x\n1\n")
    for source, message in (("empty", "folder without"), ("*.csv", "matches no file"), ("two.zip", "holds 2 files")):
        with pytest.raises(ValueError, match=message):
            as_table(source, "train")


def test_a_list_of_paths_without_a_client_column_is_a_dataset():
    data = ClientDataModule(["a.csv", "b.csv"], num_clients=2)
    assert data.train_dataset[1] == "b.csv"
    with pytest.raises(ValueError, match="needs client_column"):
        data.use_split(None)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
@pytest.mark.parametrize("source", ["[a.csv, b.csv]", "*.csv", "[ab].csv"])
def test_the_command_line(source):
    FIRST.to_csv("a.csv")
    SECOND.to_csv("b.csv")
    options = "--model=ImageClassifier --data=ClientDataModule --data.client_column=site --data.person_column=false"
    data = FederatedCLI([*options.split(), f"--data.train={source}"], run=False).datamodule
    assert data.num_clients == 2 and data.persons is None


def test_arrow_converts_numbers_by_the_same_rules():
    parts = ["", "-", "+", "+-"], ["", "0", "12", "1234"], ["", ".", ",5", ".500"], ["", "e", "E+2"]
    for field in map("".join, product(*parts)):
        if (plain := plain_numbers(column := pa.chunked_array([[field, "NA"]]))) is not None:
            # The grouped number has no decimal mark, and makes the column take the full rules.
            numbers, ambiguous = read_numbers(pa.chunked_array([*column.chunks, ["1 000"]]), set, ";")
            assert plain.is_certain != ambiguous[0], field
            assert ambiguous[0] or np.array_equal(plain.values, numbers[:2], equal_nan=True), field
