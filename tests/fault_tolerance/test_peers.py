"""What ranks of an elastic federation know of each other: who leads, what the others have logged, where they start."""

from __future__ import annotations

import os
from typing import Any

import pytest
import torch
import torch.distributed as dist
from elastic_ranks import DEADLINE, FIRST_FIT, PING_TIMEOUT, ElasticRanks
from lightning.pytorch.utilities.rank_zero import rank_zero_only
from torch import nn

from lightning_fed.features.fault_tolerance.network import peers as elastic
from lightning_fed.features.fault_tolerance.network.epoch_reports import EpochReport
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.features.fault_tolerance.network.survivors import Survivors
from lightning_fed.features.fault_tolerance.setup import require_same_weights
from lightning_fed.federation.clients.logs import LogEntry
from lightning_fed.federation.federation import Federation, Policy
from lightning_fed.federation.launch.environment import STORE_VARIABLE
from lightning_fed.federation.plan.participation import FullParticipation


def meet(ping_timeout: float = PING_TIMEOUT) -> Peers:
    """The peers of this rank, listening."""
    peers = Peers(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), ping_timeout, message_timeout=10.0)
    peers.start()
    return peers


def lead_when_others_die() -> list[Any]:
    peers = meet()
    store = peers.network.store.client
    seen: list[Any] = [peers.survivors.leader]
    for number in range(2):
        store.set(f"ready/{number}/{peers.network.rank}", "")
        store.wait([f"killed/{number}"])
        peers.survivors.update()
        seen.append((peers.survivors.leader, peers.survivors.is_leader, rank_zero_only.rank))  # type: ignore[attr-defined]
    peers.close()
    return seen


@pytest.mark.integration
def test_the_lowest_living_rank_leads() -> None:
    with ElasticRanks(3, lead_when_others_die) as ranks:
        for victim in (0, 1):
            for rank in range(victim, 3):
                ranks.await_key(f"{FIRST_FIT}/ready/{victim}/{rank}")
            ranks.kill(victim)
            ranks.store.set(f"{FIRST_FIT}/killed/{victim}", "")
        results = ranks.results()
    seen = results[2]
    # In the first round rank 2 may look before or after rank 1 has taken over; it never takes over itself.
    assert seen[0] == 0 and seen[1] in ((0, False, 2), (1, False, 2))
    assert seen[2] == (2, True, 0)


def test_a_fit_ends_under_one_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_zero_only, "rank", 0, raising=False)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    networks = [PeerNetwork("127.0.0.1", store.port, rank, 2) for rank in range(2)]
    slow, other = (Survivors(network, ping_timeout=10.0) for network in networks)
    other._change(0, (1, False))  # it has waited for an answer in vain
    assert slow.is_leader and other.is_leader
    slow.end()
    assert not slow.is_leader
    other.end()
    slow._change(1, (0, False))
    assert slow.leader == other.leader == 1, "nobody leads after the end"
    assert other._leading.get() == (1, True)
    for network in networks:
        network.close()


def test_who_takes_the_place_of_a_leader_after_the_end_does_not_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_zero_only, "rank", 0, raising=False)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    networks = [PeerNetwork("127.0.0.1", store.port, 0, 2) for _ in range(2)]
    first = Survivors(networks[0], ping_timeout=10.0)
    first.end()
    again = Survivors(networks[1], ping_timeout=10.0)
    again.update()
    assert first.is_leader and again.is_over and not again.is_leader
    for network in networks:
        network.close()


def tell_logs() -> list[dict[str, float]]:
    peers = meet()
    store, rank = peers.network.store.client, peers.network.rank
    mean = LogEntry("mean", True, True, False, torch.tensor(float(6 * rank), dtype=torch.float64), float(rank + 1))
    if rank > 0:
        peers.reports.gather(EpochReport(0, {"loss": mean, f"only/{rank}": mean}, {}))
        peers.reports.gather(EpochReport(1, {"of the next epoch": mean}, {}))
    store.set(f"told/{rank}", "")
    store.wait([f"told/{other}" for other in range(3)])
    gathered: list[dict[str, LogEntry]] = []
    if rank == 0:
        peers.events.wait_for(lambda: len(peers.reports._arrived) == 4, DEADLINE)
        mine = EpochReport(0, {"loss": mean}, {})
        gathered = [report.logs for report in (mine, *peers.reports.gather(mine))]
        assert peers.reports.gather(mine) == [], "nothing is told twice"
        assert len(peers.reports.gather(mine._replace(epoch=1))) == 2
    store.set(f"done/{rank}", "")
    store.wait(["done/0"])
    peers.close()
    return [{name: float(entry.result()) for name, entry in logs.items()} for logs in gathered]


@pytest.mark.integration
def test_the_leader_hears_what_others_have_logged() -> None:
    with ElasticRanks(3, tell_logs) as ranks:
        mine, *others = ranks.results()[0]
    assert mine == {"loss": 0.0}
    assert sorted(others, key=len) == others and len(others) == 2
    assert {name: value for logs in others for name, value in logs.items() if name != "loss"} == {
        "only/1": 3.0,
        "only/2": 4.0,
    }
    assert sorted(logs["loss"] for logs in others) == [3.0, 4.0]


def start_from(seed_of_rank: list[int]) -> str:
    peers = meet()
    torch.manual_seed(seed_of_rank[peers.network.rank])
    try:
        federation = Federation(None, Policy(), FullParticipation())
        federation.ranks = elastic.ElasticRanks(peers.network.rank, peers.network.num_ranks, torch.device("cpu"))
        federation.ranks.peers = peers
        require_same_weights(nn.Linear(3, 2), federation)
        return "equal"
    except ValueError as refusal:
        return str(refusal)
    finally:
        peers.close()


@pytest.mark.integration
def test_ranks_must_start_from_one_model() -> None:
    with ElasticRanks(2, start_from, [1, 1]) as ranks:
        assert ranks.results() == {0: "equal", 1: "equal"}
    with ElasticRanks(2, start_from, [1, 2]) as ranks:
        results = sorted(ranks.results().values(), key=len)
    assert results[0] == "equal" and "Call seed_everything" in results[1]


def start_between_two_reads():
    slow, fast = (Peers(rank, 2, PING_TIMEOUT, 10.0) for rank in range(2))
    published = slow.published

    def outdated(key):
        seen = published(key)
        if not fast.has_started:
            fast.start()
        return seen

    slow.published = outdated
    slow.start()
    return slow.has_started and fast.has_started


@pytest.mark.integration
def test_a_rank_that_starts_while_another_is_looking_is_not_missed():
    with ElasticRanks(1, start_between_two_reads) as ranks:
        assert ranks.results() == {0: True}


def test_a_federation_without_a_store_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (STORE_VARIABLE, "TORCHELASTIC_USE_AGENT_STORE"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(RuntimeError, match=r"on_peer_loss='drop' needs a store .* `lightning-fed launch`"):
        Peers(0, 2, 1.0, 1.0)
