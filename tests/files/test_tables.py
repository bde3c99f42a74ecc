"""Tables give the same numbers however they were saved, or an error that names the line."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from lightning_fed import AvailabilityTrace, FedAvgStrategy
from lightning_fed.checks import MAX_CLIENTS, MAX_FILE_BYTES
from lightning_fed.data import ClientLoaders, DigitsDataModule
from lightning_fed.federation.plan.virtual_clock import read_devices, read_latencies
from lightning_fed.topology import GraphFile

HEADER = "client,seconds_per_step,upload,download\n"
PLAIN = HEADER + "0,0.5,1500,100\n1,2.5,200,inf\n"
EXPECTED = [[0.5, 2.5], [1500, 200], [100, float("inf")]]


def devices(folder: Path, text: str, encoding: str = "utf-8") -> list[list[float]]:
    (folder / "devices.csv").write_bytes(text.encode(encoding))
    return [column.tolist() for column in read_devices(str(folder / "devices.csv"), 2)]


@pytest.mark.filterwarnings("ignore:.*Windows-1252")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_encodings(tmp_path: Path, encoding: str) -> None:
    assert devices(tmp_path, PLAIN + "# Zürich\n", encoding) == EXPECTED


@pytest.mark.parametrize(
    "text",
    [
        *(PLAIN.replace(",", separator) for separator in (";", "\t", "|", " , ", "  ")),
        *(PLAIN.replace("\n", ending) for ending in ("\r\n", "\r", ",\n", "\n,,,\n \n")),
        PLAIN.title().replace("_", " "),
        "Devices, measured in May\n\n# by hand\n" + PLAIN,
        "# " + PLAIN,
        "sep=;\n" + PLAIN.replace(",", ";").replace(".", ",").replace("1500", "1.500"),
        PLAIN.replace("1500", '"1,500"'),
        re.sub(r"[^,\n]+", r'"\g<0>"', PLAIN),
        HEADER + "2,2.5,200,inf\n1,0.5,1500,100\n",
        HEADER + "site10,2.5,200,inf\nsite2,0.5,1500,100\n",
    ],
)
def test_layouts(tmp_path: Path, text: str) -> None:
    assert devices(tmp_path, text) == EXPECTED


def test_unused_columns_are_named(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match=r"line 1: the columns \['note'\] are not used"):
        assert devices(tmp_path, PLAIN.replace("download", "download,note").replace("inf", "inf,old")) == EXPECTED


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAIN.replace("2.5", "2,5"), "line 3: 5 fields, but line 1 has 4 columns"),
        (HEADER + '0,1,"1,500",1\n', "line 2: upload='1,500' could be 1.5 or 1500"),
        (HEADER.replace(",", ";") + "0;1;1.500;1\n", "line 2: upload='1.500' could be 1.5 or 1500"),
        (PLAIN.replace("download", "download,Upload"), "line 1: the columns .* mean the same"),
        ("0,1,1,1\n" + PLAIN, "line 1: there are data above the header"),
        (PLAIN + "Total,3,1700,inf\n", "line 4: client='Total' is not a client"),
        (PLAIN + "#REF!,3,1700,inf\n", "line 4: client='#REF!' is not a client"),
        (PLAIN.replace("1,2.5", "7,2.5"), "line 3: client=7 is not a client"),
        (PLAIN.replace("0.5", '"0.5'), "line 2: a quotation mark is not closed"),
        ("PK\3\4\0\0\0", "line 1: this is binary data"),
    ],
)
def test_ambiguous_and_left_over_fields_are_rejected(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ValueError, match=f"devices.csv', {message}"):
        devices(tmp_path, text)


def test_traces_and_latencies_name_clients_by_id(tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text("client,from,to\nUlm,0,60\nBern,0,inf\n")
    (tmp_path / "latency.csv").write_text("from,to,seconds\nUlm,Bern,1\nBern,Ulm,2\n")
    changes = AvailabilityTrace(str(tmp_path / "trace.csv")).changes(2, 0)
    assert [(change.client, change.at) for change in changes] == [(1, 60)]
    assert read_latencies(str(tmp_path / "latency.csv"), 2)[:2, :2].tolist() == [[0, 2], [1, 0]]


def test_limits(tmp_path: Path) -> None:
    for make in (FedAvgStrategy, DigitsDataModule, lambda **count: ClientLoaders(list, **count)):
        with pytest.raises(ValueError, match="num_clients=5000001 is above the limit of 5,000,000"):
            make(num_clients=MAX_CLIENTS + 1)
    with (tmp_path / "large").open("wb") as file:
        file.truncate(MAX_FILE_BYTES + 1)
    for read in (AvailabilityTrace(str(tmp_path / "large")).validate, GraphFile(tmp_path / "large").graph):
        with pytest.raises(ValueError, match="has 500,000,001 bytes, but the limit is"):
            read(2)
    (tmp_path / "large").unlink()
