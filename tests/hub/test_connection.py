"""Delivery, stores and errors of connections to a real hub."""

import asyncio
import json
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import psutil
import pytest
from hubs import Proxy, eventually, running_hub

from lightning_fed.hub.delivery import CHUNK_BYTES, window_bytes
from lightning_fed.hub.errors import HubError, HubRefused
from lightning_fed.hub.store import MAX_VALUE_BYTES

pytestmark = pytest.mark.integration
WAIT = 60


def connect_pair(hub, roster=None):
    north, south = hub.connect("north", roster), hub.connect("south", roster)
    assert north.ping([1], WAIT) == {1}
    return north, south


def crash(connection):
    connection._link.close()


def test_messages_wait_for_a_site_and_arrive_in_order_by_channel_and_sender(hub):
    payloads = [os.urandom(size) for size in (0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * window_bytes(3), 0)]
    north, south = connect_pair(hub)
    south.send(2, "models", "update", b"from south")
    north.send(2, "metrics", "loss", b"other channel")
    sent = [north.send(2, "models", "update", payload) for payload in payloads]
    west = hub.connect("west")
    assert [west.receive("models", WAIT, sender=0).payload for _ in payloads] == payloads
    assert west.receive("models", WAIT)[:4] == (1, south.session, "update", b"from south")
    assert west.receive("metrics", WAIT).payload == b"other channel"
    assert north.flush(WAIT) and all(future.result() for future in sent)
    assert hub.stored_bytes() == 0


@pytest.mark.parametrize("kills", [3, pytest.param(20, marks=pytest.mark.slow)])
def test_kills_of_the_hub_neither_lose_nor_repeat_messages_and_writes(hub, kills):
    sites, generator, done = connect_pair(hub), random.Random(0), []
    data = os.urandom(3 * CHUNK_BYTES)

    def exchange(site):
        steps, other = 0, 1 - site.site
        while True:
            steps, is_last = steps + 1, bool(done)
            site.send(other, "models", str(is_last), data + b"%d" % steps)
            site.store.add("steps", 1)
            site.store.set(f"scratch/{site.site}/{steps}", b"value")
            site.store.clear(f"scratch/{site.site}")
            message = site.receive("models", WAIT)
            assert message.payload == data + b"%d" % steps
            if is_last or message.kind == "True":
                return steps

    with ThreadPoolExecutor() as pool:
        results = [pool.submit(exchange, site) for site in sites]
        try:
            for _ in range(kills):
                assert sites[0].ping([1], WAIT)
                time.sleep(generator.uniform(0, 0.3))
                hub.kill()
                hub.start()
        finally:
            done.append(True)
        assert sum(result.result() for result in results) == sites[0].store.add("steps", 0)


@pytest.mark.parametrize("silently", [False, True])
@pytest.mark.parametrize("seconds", [0.5, pytest.param(20, marks=pytest.mark.slow)])
def test_a_message_survives_a_cut(hub, monkeypatch, silently, seconds):
    if seconds < 20:
        monkeypatch.setattr("lightning_fed.hub.link.MAX_SILENT_SECONDS", 2)
    with Proxy(hub.port) as proxy:
        north, south = connect_pair(hub, hub.roster_via(proxy.port))
        proxy.cut(silently)
        delivered = north.send(1, "models", "update", data := os.urandom(2 * window_bytes(3)))
        time.sleep(seconds)
        assert not delivered.done() and south.silence(0) < 10
        proxy.restore()
        assert south.receive("models", WAIT).payload == data and delivered.result(WAIT)
        north.close()
        south.close()


def test_a_dead_site_blocks_nobody_and_its_next_process_sees_nothing_stale(hub):
    (north, south), west = connect_pair(hub), hub.connect("west")
    assert south.send(0, "models", "update", b"stale").result(WAIT)
    crash(south)
    with hub.recording() as record:
        lost, delivered = (north.send(site, "models", "update", bytes(3 * window_bytes(3))) for site in (1, 2))
        assert delivered.result(WAIT) and west.receive("models", 0) and north.is_sending(1)
    assert 0 < sum(len(data) for _, receiver, data in record if receiver == "south") < 1.1 * window_bytes(3)
    south = hub.connect("south")
    assert lost.result(WAIT) is False and north.ping([1], WAIT)
    for sender, receiver in ((north, south), (south, north)):
        sender.send(receiver.site, "models", "update", b"fresh")
        assert receiver.receive("models", WAIT).payload == b"fresh"


def test_the_stream_continues_after_a_discarded_message(hub):
    north, south = connect_pair(hub)
    hub.kill()
    lost = north.send(1, "models", "update", bytes(3 * window_bytes(3)))
    north.discard(1)
    north.send(1, "models", "update", b"next")
    hub.start()
    assert south.receive("models", WAIT).payload == b"next" and lost.result() is False


def test_a_sender_waits_for_a_receiver_that_does_not_read(hub):
    north, south = connect_pair(hub)
    south.max_message_bytes = 100
    sent = [north.send(1, "models", "update", bytes([number] * 60)) for number in range(3)]
    assert sent[1].result(WAIT) and north.ping([1], WAIT) and not sent[2].done()
    assert [south.receive("models", WAIT).payload[0] for _ in sent] == [0, 1, 2]


def test_closing_delivers_the_last_message_and_tells_the_others(hub):
    north, south = connect_pair(hub)
    north.send(1, "models", "update", data := os.urandom(2 * window_bytes(3)))
    north.close()
    eventually(lambda: south.has_left(0))
    assert south.receive("models", 0).payload == data
    assert south.explain(0) == "The program at north has finished."


def test_a_site_that_was_cut_off_learns_that_another_has_left(hub):
    with Proxy(hub.port) as proxy:
        north, south = hub.connect("north", hub.roster_via(proxy.port)), hub.connect("south")
        assert north.ping([1], WAIT)
        proxy.cut()
        south.close()
        proxy.restore()
        eventually(lambda: north.has_left(1))
        north.close()


def test_a_second_process_of_a_site_ends_the_first(hub):
    first = hub.connect("north")
    hub.connect("north")
    with pytest.raises(HubRefused, match="Another process has connected to the hub as north"):
        first.receive("models", WAIT)


def test_a_forked_worker_neither_holds_nor_ends_the_connection(hub):
    north, south = connect_pair(hub)
    if (child := os.fork()) == 0:
        try:
            north.close()
            with pytest.raises(HubError, match="forked"):
                north.store.get("key")
            os._exit(sum(each.raddr[1:] == (hub.port,) for each in psutil.Process().net_connections()))
        finally:
            os._exit(100)
    assert os.waitpid(child, 0)[1] == 0
    north.send(1, "models", "update", b"after the fork")
    assert south.receive("models", WAIT).payload == b"after the fork"


def test_stores(hub):
    north, south = connect_pair(hub)
    values = {"fit/a b": b"", "fit/*": b"1", "fit/a.b/>": b"2", "fit//é": b"3", "fit2": os.urandom(MAX_VALUE_BYTES)}
    for key, value in values.items():
        assert north.store.compare_and_set(key, value, 0) and not south.store.compare_and_set(key, b"late", 0)
    north.store.delete("fit/*")
    north.store.delete("absent")
    north.store.clear("absent")
    hub.kill()
    hub.start()
    assert {key: south.store.get(key) for key in values} == values | {"fit/*": None}
    south.store.clear("fit")
    assert [key for key in values if south.store.entry(key).revision] == ["fit2"]
    south.store.delete("fit2")
    assert hub.stored_bytes() == 0


def test_the_audit_log_grows_by_all_that_is_sent(hub):
    path = hub.folder / "north.audit.jsonl"
    hub.connect("north").close()
    before = path.read_text()
    north, _ = connect_pair(hub)
    north.send(1, "models", "update", bytes(1000))
    north.note(2, "models", "greeting", b"hi")
    north.store.set("key", b"value")
    north.close()
    assert before and path.read_text().startswith(before)
    lines = [json.loads(line) for line in path.read_text().removeprefix(before).splitlines()]
    entries = [(line["receiver"], line["kind"], line["bytes"]) for line in lines]
    assert entries[:3] == [("south", "update", 1000), ("west", "greeting", 2), ("hub", "store key", 5)]
    assert {("south", "control"), ("hub", "status")} <= {entry[:2] for entry in entries}
    assert all(datetime.fromisoformat(line["time"]).tzinfo for line in lines)


def test_nothing_is_sent_without_an_audit_log(stopped_hub):
    (stopped_hub.folder / "north.audit.jsonl").mkdir()
    with pytest.raises(OSError, match="Cannot write the audit log"):
        stopped_hub.connect("north")


def test_an_unreachable_hub_is_named(hub):
    north = hub.connect("north")
    north.timeout = 0.5
    hub.kill()
    for call in (lambda: north.receive("models", None), lambda: hub.connect("south", timeout=0.5)):
        with pytest.raises(HubError, match=f"Cannot reach the hub at 127.0.0.1:{hub.port}"):
            call()


def test_a_full_hub_is_named_and_keeps_what_it_has(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_fed.hub.store.MAX_STORE_BYTES", 50_000)
    with running_hub(tmp_path) as hub:
        north = hub.connect("north")
        north.store.set("first", bytes(30_000))
        with pytest.raises(HubError, match=r"is full .*maximum bytes"):
            north.store.set("second", bytes(30_000))
        assert north.store.get("first") == bytes(30_000)


def test_a_full_disk_at_the_hub_is_named_and_messages_still_pass(hub, monkeypatch):
    north, south = connect_pair(hub)
    monkeypatch.setattr("lightning_fed.hub.server.MIN_FREE_BYTES", 2**70)
    with pytest.raises(HubError, match=r"is full \(no space left"):
        eventually(lambda: north.store.set("key", b"value"))
    north.send(1, "models", "update", b"weights")
    assert south.receive("models", WAIT).payload == b"weights" and "is full" in hub.log()


def test_another_roster_is_named_at_that_site_and_the_others(hub):
    north = hub.connect("north")
    with pytest.raises(HubRefused, match=r"south has another roster.*south \(2 ranks\).*lists north, south, west"):
        hub.connect("south", hub.write_roster("other.yaml", hub.sites | {"south": 2}))
    eventually(lambda: "south last connected with another roster" in north.explain(1))


def test_a_message_beyond_the_maximum_size_is_refused_at_both_ends(hub):
    north, south = connect_pair(hub)
    south.max_message_bytes = 1000
    with pytest.raises(ValueError, match=r"to north \(update\) has 1,001 bytes.*maximum size.*1,000"):
        south.send(0, "models", "update", bytes(1001))
    for size in (2 * CHUNK_BYTES, 1000):
        north.send(1, "models", "update", bytes(size))
    with pytest.raises(HubError, match="north sent a message of 524,288 bytes"):
        south.receive("models", WAIT)
    assert south.receive("models", WAIT).payload == bytes(1000)


@pytest.mark.slow
def test_a_gigabyte_passes_with_bounded_memory_and_no_storage(hub):
    north, south = connect_pair(hub)
    server, peak = psutil.Process(hub.server.process.pid), 0
    north.send(1, "models", "update", data := os.urandom(2**20 + 1) * 2**10)
    while not north.flush(0.05):
        peak = max(peak, server.memory_info().rss)
    assert south.receive("models", 0).payload == data
    on_disk = sum(path.stat().st_size for path in (hub.directory / "jetstream").rglob("*") if path.is_file())
    print(f"hub: {peak / 2**20:.0f} MiB of memory, {on_disk} bytes on disk")
    assert peak < 2**27 and on_disk < 2**17 and hub.stored_bytes() == 0


@pytest.mark.parametrize("start", [0, 5])
def test_a_write_whose_answer_is_lost_counts_once(hub, start):
    north, south = connect_pair(hub)
    south.store.add("steps", start)
    request = north._link.request

    async def repeated(subject, data, headers=None):
        if headers and "Nats-Expected-Last-Subject-Sequence" in headers:
            north._link.request = request
            await request(subject, data, headers)
            await asyncio.to_thread(south.store.add, "steps", 100)
        return await request(subject, data, headers)

    north._link.request = repeated
    assert north.store.add("steps", 1) == start + 1
    assert south.store.add("steps", 0) == start + 101
    assert not north.store.compare_and_set("steps", b"0", 0)
