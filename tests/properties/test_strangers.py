"""Whatever comes as a note, a message, a manifest or a clients' file: it is refused by name, or does no harm."""

from __future__ import annotations

import copy
import itertools
import json
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
import torch.distributed as dist
from elastic_ranks import FIRST_FIT
from federations import Classifier, clients, loaders, silent_trainer
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from lightning_fed import GossipStrategy, newest_complete_checkpoint
from lightning_fed.features.fault_tolerance.network.epoch_reports import EpochReport
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.fault_tolerance.network.links import DTYPES, pack, unpack
from lightning_fed.features.fault_tolerance.network.mail import PairRecord
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.features.sites.store.secret import MOST_COUNT
from lightning_fed.federation.checkpoints import restoring
from lightning_fed.federation.checkpoints.durable_files import Digest, DurableCheckpointIO
from lightning_fed.federation.checkpoints.manifest import MANIFEST, examine, hash_of
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.launch.environment import STORE_VARIABLE
from lightning_fed.federation.plan.layout import Layout

pytestmark = pytest.mark.integration

many = settings(max_examples=max(80, settings.default.max_examples), suppress_health_check=[HealthCheck.too_slow])

ODD_NUMBERS = [0, 1, -1, 1.0, True, 2**31, 2**63, 10**400, 1e-300, 1e308, float("inf"), float("nan")]
SCALARS = st.none() | st.sampled_from(ODD_NUMBERS) | st.integers() | st.floats() | st.text(max_size=9)
ANYTHING = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner, max_size=4),
    max_leaves=9,
)


def almost(right: dict[str, Any]) -> st.SearchStrategy[dict[str, Any]]:
    """A message of which some parts are missing, and others are anything."""
    return st.fixed_dictionaries({}, optional={name: st.just(value) | ANYTHING for name, value in right.items()})


# --------------------------------------------------------------------------------------------- notes and messages


class Two(NamedTuple):
    """A rank with its exchange, and the wires of another one, which sends what it likes."""

    exchange: ElasticExchange
    stranger: PeerNetwork
    store: dist.Store


@pytest.fixture(scope="module")
def two() -> Iterator[Two]:
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=60))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rank_zero_only, "rank", 0, raising=False)
        patch.setenv(STORE_VARIABLE, f"127.0.0.1:{store.port}")
        patch.setenv("TORCHELASTIC_RUN_ID", "tests")
        peers = Peers(0, 2, ping_timeout=20.0, message_timeout=20.0)
        exchange = ElasticExchange(Layout(4, 2, 1), peers)
        peers.events.start()
        stranger = PeerNetwork("127.0.0.1", store.port, 1, 2, FIRST_FIT)
        yield Two(exchange, stranger, dist.PrefixStore(FIRST_FIT, store))
        stranger.close()
        peers.close()


NOTE = {"kind": "note", "sender": 1, "header": {"kind": "logs"}, "number": 0, "to": 1, "generation": 1, "name": "a"}
KINDS = st.sampled_from(["note", "ping", "answer", "connect", "accept", "stop"])
NOTES = st.tuples(KINDS, almost(NOTE)).map(lambda parts: {"kind": parts[0], **parts[1]}) | ANYTHING


@many
@given(st.lists(NOTES | st.binary(max_size=50), min_size=8, max_size=12))
def test_no_note_ends_a_rank(two: Two, notes: list[Any]) -> None:
    for note in notes:
        text = note if isinstance(note, bytes) else f"process {time.monotonic_ns()} {json.dumps(note)}"
        two.store.queue_push("mail/0/1", text)
    assert two.stranger.ping([0], 20.0) == {0}
    assert two.exchange.events.wait_for(lambda: True)


RIGHT = {"leader": [0, True], "pair/0-1": [[3, 0], "both", [3, 0]], "signs": 7}
TEXTS = ANYTHING.map(lambda value: json.dumps(value).encode()) | st.binary(max_size=50) | st.just(b"1" * 100_000)


@many
@given(st.fixed_dictionaries({}, optional={key: TEXTS | st.just(json.dumps(v).encode()) for key, v in RIGHT.items()}))
def test_no_value_in_the_store_ends_a_rank(two: Two, forged: dict[str, bytes]) -> None:
    network, survivors = two.exchange.peers.network, two.exchange.peers.survivors
    for key, text in forged.items():
        two.store.set(key, text)  # type: ignore[arg-type]
    survivors.update()
    assert survivors.leader in (0, 1)
    assert PairRecord(network, 1).settle((0, 0), has_rows=True, gives_up=True) in (True, False)
    before = network.store.add("signs", 0)
    assert network.store.add("signs", 1) == before + 1 <= MOST_COUNT + 1
    for key, text in {"leader": b"[0, false]", "pair/0-1": b"", "signs": b"0"}.items():
        two.store.set(key, text)  # type: ignore[arg-type]
    survivors.update()


def tensors(*usual: int) -> st.SearchStrategy[list[torch.Tensor]]:
    """None, one or two of them, as a rule one of the usual shape."""
    shapes = st.just(usual) | st.lists(st.integers(0, 4), max_size=3).map(tuple)
    dtypes = st.sampled_from([torch.float32, torch.float32, *DTYPES.values()])
    one = st.tuples(shapes, st.sampled_from([1.0, 0.0, -1e30, 1e300, np.inf, np.nan]), dtypes).map(
        lambda parts: torch.full(parts[0], parts[1], dtype=torch.float64).to(parts[2])
    )
    return st.lists(one, min_size=1, max_size=1) | st.lists(one, max_size=2)


WIDTH, ROUNDS = 3, itertools.count()
HEADERS = {
    "rows": {"clients": [2], "excluded": []},
    "part": {"weight": 2.0},
    "sum": {"weight": 2.0, "bytes": [7, 7]},
    "average": {"ranks": [0, 1]},
    "model": {"results": {}},
    "logs": {"epoch": 0, "common": {"a": 1.0}, "entries": {"loss": {"value": 1.0, "reduction": "mean", "weight": 2.0}}},
    "want": {"leader": 0},
    "settled": {},
}


@many
@given(st.data())
def test_no_message_ends_a_rank_or_reaches_its_numbers(two: Two, data: st.DataObject) -> None:
    exchange, stranger, _ = two
    round = next(ROUNDS)
    exchange.begin_round(round, [])
    rows = torch.ones(2, WIDTH)
    around = np.array([[0.5, 0, 0, 0.5], [0, 0.5, 0.5, 0], [0, 0.5, 0.5, 0], [0.5, 0, 0, 0.5]])

    def send(kind: str, number: int, *shape: int) -> None:
        header = data.draw(almost(HEADERS[kind]))
        stranger.send(0, {**header, "kind": kind, "step": [round, number]}, data.draw(tensors(*shape)))

    other = data.draw(st.sampled_from([kind for kind in HEADERS if kind not in ("rows", "part", "sum")]))
    stranger.note(0, data.draw(almost({**HEADERS[other], "kind": other, "step": [round, 0]})))
    for number in range(9, 17):  # which nobody waits for
        send(other, number, WIDTH)
    send("rows", 0, 2, WIDTH)
    PairRecord(stranger, 0).settle((round, 0), has_rows=True, gives_up=False)
    exchange.mix_(rows, around)
    send("part", 1, WIDTH)
    mean = exchange.average(rows, np.ones(4))
    send("sum", 0, WIDTH)
    evaluated = exchange.mean(rows)
    exchange.peers.reports.gather(EpochReport(0, {}, {}))
    for numbers, shape in ((rows, (2, WIDTH)), (mean, (WIDTH,)), (evaluated, (WIDTH,))):
        assert numbers.shape == shape and bool(numbers.isfinite().all())


PARCEL = {"header": {}, "tensors": [["float32", [2, 3]]]}


@many
@given(st.binary(max_size=99) | ANYTHING | almost(PARCEL), st.integers(0, 10**6))
def test_a_parcel_takes_no_more_memory_than_it_may(parcel: Any, most: int) -> None:
    try:
        header, announced = unpack(parcel if isinstance(parcel, bytes) else json.dumps(parcel).encode(), most)
    except ValueError as error:
        assert "refused a malformed message" in str(error)
    else:
        assert isinstance(header, dict) and sum(tensor.nbytes for tensor in announced) <= most
        assert unpack(pack(header, announced).text.numpy().tobytes(), most)[0] == header


# ---------------------------------------------------------------------------------------------------- checkpoints


class Saved(NamedTuple):
    """A federation that has saved itself, and what the ordinary file holds."""

    strategy: GossipStrategy
    file: Path
    directory: Path
    content: dict[str, Any]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    strategy = GossipStrategy(num_clients=3, optimizer_state="keep")
    trainer = silent_trainer(strategy, max_epochs=1)
    trainer.fit(Classifier(momentum=0.9), *loaders(clients(3), batch_size=16))
    file = tmp_path_factory.mktemp("saved") / "it.ckpt"
    trainer.save_checkpoint(file)
    (directory,) = file.parent.glob("it.federation-*")
    return Saved(strategy, file, directory, DurableCheckpointIO().load_checkpoint(file))


FILE = Digest(3, "a" * 64)
MANIFEST_OF_IT = {"ordinary": FILE, "files": {"algorithm.pt": FILE}, "progress": [1, 0], "depth": 0}
NAMES = st.sampled_from(["algorithm.pt", "../it.ckpt", "/dev/zero", "", ".", "\0"]) | st.text(max_size=5)
FILES = st.dictionaries(NAMES, st.just(FILE) | st.tuples(SCALARS, SCALARS) | ANYTHING, max_size=3)


@many
@given(st.binary(max_size=99) | ANYTHING | almost(MANIFEST_OF_IT) | FILES.map(lambda f: {**MANIFEST_OF_IT, "files": f}))
def test_no_manifest_ends_the_search_for_a_checkpoint(saved: Saved, content: Any) -> None:
    other = saved.file.parent / "other.federation-abc"
    other.mkdir(exist_ok=True)
    text = content if isinstance(content, bytes) else json.dumps(content).encode()
    (other / MANIFEST).write_bytes(text + b"\n" + hash_of(text) + b"\n")
    assert newest_complete_checkpoint(saved.file.parent) == saved.file
    assert examine(saved.file) == (saved.directory, [])
    (other / MANIFEST).unlink()
    other.rmdir()


def restore(saved: Saved, header: Any) -> None:
    content, io = {**saved.content, "lightning_fed": header}, DurableCheckpointIO()
    checkpoint = FederationCheckpoint.read(content, saved.file, saved.directory, io, required=True)
    assert checkpoint is not None
    restoring.restore(checkpoint, saved.strategy.federation)
    restoring.restore_training(checkpoint, saved.strategy.bank, keeps_states=True)


def places(content: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """The way to each value in dictionaries and lists."""
    if path:
        yield path
    if isinstance(content, (dict, list)):
        for key in content if isinstance(content, dict) else range(len(content)):
            yield from places(content[key], (*path, key))


def with_another(content: Any, data: st.DataObject) -> Any:
    """A copy in which one value is something else, or missing."""
    content = copy.deepcopy(content)
    *way, last = data.draw(st.sampled_from(list(places(content))))
    holder = content
    for key in way:
        holder = holder[key]
    if data.draw(st.booleans()):
        del holder[last]
    else:
        holder[last] = data.draw(ANYTHING | st.sampled_from([torch.zeros(0), torch.ones(2, 2), torch.ones(3, 999)]))
    return content


@many
@given(st.data())
def test_no_clients_file_is_restored_by_half(saved: Saved, data: st.DataObject) -> None:
    (path,) = saved.directory.glob("clients-*.pt")
    written = path.read_bytes()
    if data.draw(st.booleans()):
        torch.save(with_another(torch.load(path, weights_only=True), data), path)
    else:
        start, part = data.draw(st.integers(0, len(written))), data.draw(st.binary(max_size=20))
        path.write_bytes(written[:start] + part + written[start + data.draw(st.sampled_from([len(part), 0, 99])) :])
    try:
        restore(saved, saved.content["lightning_fed"])
    except ValueError as error:
        assert str(saved.file) in str(error) or str(path) in str(error)
    finally:
        path.write_bytes(written)


@many
@given(st.data())
def test_no_header_is_restored_by_half(saved: Saved, data: st.DataObject) -> None:
    header = saved.content["lightning_fed"]
    try:
        restore(saved, with_another(header, data))
    except ValueError as error:
        assert str(saved.file) in str(error)
    restore(saved, header)
