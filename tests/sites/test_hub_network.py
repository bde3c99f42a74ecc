"""The fault-tolerant transport through a real hub, with the connections of all sites in this process."""

import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
from elastic_ranks import DEADLINE, wait_until
from hubs import Proxy, running_hub

from lightning_fed.features.fault_tolerance.network.events import PeerEvents
from lightning_fed.features.fault_tolerance.network.links import DTYPES, PeerLost
from lightning_fed.features.fault_tolerance.network.through_hub import clock as hub_clock
from lightning_fed.features.fault_tolerance.network.through_hub import program as hub_program
from lightning_fed.features.fault_tolerance.network.through_hub.network import HubNetwork
from lightning_fed.features.fault_tolerance.network.through_hub.program import HubProgram
from lightning_fed.hub.errors import HubError

pytestmark = pytest.mark.integration


@pytest.fixture
def hub(tmp_path):
    with running_hub(tmp_path, ["north", "south"]) as hub:
        yield hub


@pytest.fixture
def join(hub):
    """Opens the network of a new process of a site."""
    with ExitStack() as stack:

        def join(name, **options):
            network = HubNetwork(hub.connect(name, **options), "fit", DEADLINE)
            stack.callback(network.close)
            return network

        yield join


def next_at(network):
    return network.inbox.get(timeout=DEADLINE)


def test_messages_wait_for_a_site_that_has_not_started(join):
    north = join("north")
    tensors = [torch.arange(6).view(2, 3).T.to(dtype) for dtype in DTYPES.values()]
    tensors += [tensors[0], torch.tensor(1.5), torch.empty(0, 3)]
    north.note(1, {"kind": "first"})
    north.send(1, {"kind": "second"}, tensors)
    assert north.is_sending(1)
    south = join("south")
    assert next_at(south).header == {"kind": "first"}
    torch.testing.assert_close(next_at(south).tensors, tensors, rtol=0, atol=0)
    assert north.flush(DEADLINE)


def test_notes_overtake_tensors_once_and_in_order(join):
    north, south = join("north"), join("south")
    assert north.ping([1], DEADLINE)
    north._connection._link.call_soon(time.sleep, 0.5)  # so that all messages are queued together
    north.send(1, {"number": 3}, [torch.zeros(2**23)])
    for number in range(3):
        north.note(1, {"number": number})
    north.send(1, {"number": 4}, [])
    numbers = [next_at(south).header["number"] for _ in range(5)]
    assert numbers.index(0) < numbers.index(3) and [number for number in numbers if number != 3] == [0, 1, 2, 4]


def test_a_closed_network_is_lost_while_its_subnetwork_answers(join):
    north, south = join("north"), join("south")
    later = [north.subnetwork("later"), south.subnetwork("later")]
    assert south.ping([0], DEADLINE)
    south.send(0, {"kind": "last"}, [])
    south.close()
    assert next_at(north).header == {"kind": "last"} and next_at(north) == PeerLost(1)
    assert north.ping([0, 1], 0.3) == {0} and later[0].ping([1], DEADLINE) == {1}
    for network in later:
        network.close()


def test_a_restart_is_a_loss_before_the_new_messages(join):
    north, south = join("north"), join("south")
    south.note(0, {"process": 1})
    assert next_at(north).header == {"process": 1}
    south = join("south")
    south.note(0, {"process": 2})
    assert south.incarnation == 2
    assert next_at(north) == PeerLost(1) and next_at(north).header == {"process": 2}


def test_tensors_do_not_pile_up_for_a_silent_site(join):
    north = join("north")
    north.connect_timeout = 0.1
    assert not north.ping([1], 0.2)
    north.send(1, {}, [torch.zeros(3)])
    assert next_at(north) == PeerLost(1) and not north.is_sending(1)
    assert next_at(join("south")) == PeerLost(0)


def test_malformed_and_oversized_messages_are_refused(join):
    north, south = join("north"), join("south")
    north.most_bytes = 1000
    south.send(0, {}, [torch.zeros(1000)])
    for kind, payload in [("tensors", secrets.token_bytes(99)), ("control", b"{"), ("control", b'["1", {}]')]:
        south._connection.send(0, "fit", kind, payload)
    south.send(0, {"kind": "valid"}, [])
    assert [next_at(north) for _ in range(4)] == [PeerLost(1)] * 4
    assert next_at(north).header == {"kind": "valid"} and north.signatures.refused == 4


def test_a_value_counts_only_if_its_owner_wrote_it_there(join, caplog):
    north, south = join("north"), join("south")
    mine, other = (north.store.value(key, int, owner=0) for key in ("size", "other"))
    mine.set(12)
    assert south.store.value("size", int, owner=0).get() == mine.get() == 12
    raw = south._connection.store
    raw.set("fit/other", raw.get("fit/size"))
    south.store.value("size", int, owner=0).set(99)
    assert mine.get() == 12 and other.get() is None
    assert north.signatures.refused == 2 and "not signed by north" in caplog.text


def test_compare_set_is_atomic_and_replaces_an_invalid_value(join):
    north, south = join("north"), join("south")
    values = [network.store.value("list", list) for network in (north, south)]
    north._connection.store.set("fit/list", b"7")

    def append(site):
        known = None
        for item in range(site, 20, 2):
            while item not in (known or []):
                known = values[site].compare_set(known, [*(known or []), item])

    with ThreadPoolExecutor() as pool:
        list(pool.map(append, range(2)))
    assert sorted(values[0].get()) == list(range(20))
    north._connection.store.clear("fit")
    with pytest.raises(HubError, match="no longer has the state of this run"):
        values[0].get()


def test_the_clock_skips_an_outage_and_the_time_to_reconnect(monkeypatch):
    state = SimpleNamespace(uptime=0.0, now=0.0)
    monkeypatch.setattr(hub_clock, "time", SimpleNamespace(monotonic=lambda: state.now))
    clock = hub_clock.HubClock(state)

    def after(seconds, connected):
        for _ in range(seconds):
            state.now, state.uptime = state.now + 1, state.uptime + connected
            clock.read()
        return clock.read()

    assert [after(5, True), after(3, False), after(4, True)] == [5, 5, 6]
    assert [after(600, False), after(22, True)] == [6, 8]


def test_a_wait_ends_with_the_cause_when_the_hub_stays_away(hub, join):
    with Proxy(hub.port) as proxy:
        north = join("north", roster=hub.roster_via(proxy.port))
        events = PeerEvents(north)
        events.handle_all()
        north._connection.timeout = 1
        proxy.cut()
        with pytest.raises(HubError, match="Cannot reach the hub"):
            events.wait_for(lambda: False)
        events.join()


def start(hub, name, restarts=0):
    return HubProgram(hub.connect(name), restarts)


def test_a_site_rejoins_a_running_program_unless_it_has_finished_it(hub):
    north, south = start(hub, "north"), start(hub, "south")
    assert north.next_fit() == south.next_fit() != north.next_fit()
    south = start(hub, "south")
    assert south.name == north.name
    south.leave(has_finished=True)
    south = start(hub, "south")
    assert south.name != north.name
    north.leave(has_finished=True)
    assert start(hub, "north").name == south.name


def test_only_a_launchers_restart_returns_to_a_program_that_the_others_have_finished(hub):
    north, _ = start(hub, "north"), start(hub, "south")
    north.leave(has_finished=True)
    assert start(hub, "south", restarts=1).name == north.name
    assert start(hub, "south").name != north.name


def test_a_program_whose_sites_have_all_crashed_is_deleted(hub, monkeypatch):
    old, _ = start(hub, "north"), start(hub, "south")
    old._connection.store.set(f"{old.name}/0/leader", b"0")
    connections = [hub.connect(name) for name in hub.sites]
    wait_until(lambda: all(connections[site].session_of(1 - site) == connections[1 - site].session for site in (0, 1)))
    with ThreadPoolExecutor() as pool:
        north, south = pool.map(HubProgram, connections, [1, 1])
    store = connections[0].store
    assert north.name == south.name != old.name and store.get(f"{old.name}/0/leader") is None
    assert [*json.loads(store.get(hub_program.KEY))] == [north.name]
    connections[1].close(failed=True)
    monkeypatch.setattr(hub_program, "RECONNECT_SECONDS", 0.1)
    assert start(hub, "north").name != north.name
