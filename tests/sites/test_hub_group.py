"""Sites without fault tolerance that communicate through a hub."""

import json
import os
from collections import Counter

import psutil
import pytest
import torch
import torch.distributed as dist
from hub_runs import run_hub_sites
from hubs import Hub, running_hub
from site_runs import (
    Net,
    distance,
    error_of,
    metrics_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)

from lightning_fed.cli.launch import parse
from lightning_fed.federation.exchange.waiting import sending

pytestmark = pytest.mark.integration
SITES = {"north": 1, "south": 2, "west": 1}
STRATEGIES = ["fedavg", "dfedsam", "modest", "econtrol", "diloco"]
LARGE = 300_001


class Preparing(Net):
    def prepare_data(self):
        """Lightning surrounds this hook with a gloo barrier."""


def train(site):
    results = {}
    for name in STRATEGIES:
        module = Preparing(norm=True, dropout=0.2, width=300 if name == "fedavg" else 6)
        trainer = trainer_of(named(name, data="own", timeout=200))
        trainer.fit(module, training_loader(site), validation_loader(site))
        results[name] = weights_of(module), metrics_of(trainer)
    for call in (trainer.validate, trainer.test):
        results[call.__name__] = weights_of(module), call(module, validation_loader(site), verbose=False)[0]
    return results, trainer


def train_directly(site):
    return train(site)[0]


def summand(rank, size):
    return torch.randn(size, generator=torch.Generator().manual_seed(rank))


def call_collectives(rank):
    found = {size: summand(rank, size) for size in (0, 3, LARGE)}
    for work in [dist.all_reduce(tensor, async_op=True) for tensor in found.values()][:: (-1) ** rank]:
        work.wait()
    found.update(max=torch.tensor(rank).bfloat16(), objects=[None] * 4, ring=torch.zeros(1), part=torch.zeros(1))
    dist.all_reduce(found["max"], dist.ReduceOp.MAX)
    dist.all_gather_object(found["objects"], "x" * rank)
    dist.send(torch.tensor([float(rank)]), (rank + 1) % 4)
    dist.recv(found["ring"], (rank - 1) % 4)
    dist.reduce_scatter(found["part"], [*torch.arange(4.0).split(1)])
    found.update(gathered=[None] * 4, scattered=[None], transposed=torch.zeros(4))
    dist.gather_object(rank, found["gathered"] if rank == 2 else None, dst=2)
    dist.scatter_object_list(found["scattered"], found["gathered"], src=2)
    dist.all_to_all([*found["transposed"].split(1)], [*(torch.arange(4.0) + 10 * rank).split(1)])
    return found


def use_hub(site):
    error = error_of(trainer_of(named("fedavg", data="own", local_epochs=1 + site)).fit, Net(), training_loader(site))
    dist.destroy_process_group()
    results, trainer = train(site)
    with sending("wrapping sum"):
        wrapped = trainer.strategy.exchange.sum(torch.full([LARGE], 2**62 + site)).unique().tolist()
    processes = psutil.Process(), psutil.Process().parent()
    sockets = [(each.status, each.laddr.ip, each.raddr[1:]) for one in processes for each in one.net_connections()]
    collectives = call_collectives(int(os.environ["RANK"]))
    return dict(error=error, training=results, wrapped=wrapped, sockets=sockets, collectives=collectives)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    with running_hub(folder, SITES) as hub:
        yield hub, run_hub_sites(hub, folder, use_hub)


def audited_bytes(hub, name):
    sizes = Counter()
    for entry in map(json.loads, (hub.folder / f"{name}.audit.jsonl").read_text().splitlines()):
        sizes[entry["kind"]] += entry["bytes"]
    return sizes


def test_results_equal_those_of_direct_connections(run, tmp_path):
    for rank, direct in zip(run[1], run_sites((1, 2, 1), tmp_path, train_directly), strict=True):
        for name, (weights, metrics) in rank["training"].items():
            assert distance(weights, direct[name][0]) <= (0 if name == "fedavg" else 1e-6), name
            losses = {key: value for key, value in direct[name][1].items() if "loss" in key}
            assert losses and {key: metrics[key] for key in losses} == pytest.approx(losses, abs=1e-6), name


def test_collectives_of_torch(run):
    for rank, found in enumerate(each["collectives"] for each in run[1]):
        for size in (0, 3, LARGE):
            assert torch.equal(found[size], sum(summand(other, size) for other in range(4)))
        assert (found["max"], found["ring"], found["part"]) == (3, (rank - 1) % 4, 4 * rank)
        assert found["objects"] == ["", "x", "xx", "xxx"] and found["scattered"] == [rank]
        assert found["transposed"].tolist() == [rank + 10 * other for other in range(4)]


def test_a_large_sum_wraps_and_sends_the_minimum(run):
    hub, ranks = run
    assert [rank["wrapped"] for rank in ranks] == [[3 - 2**62]] * 4
    for name in SITES:
        assert audited_bytes(hub, name)["wrapping sum"] == pytest.approx(8 * LARGE * 4 / 3, rel=1e-3)


def test_each_site_has_one_connection_and_no_open_port(run):
    hub, ranks = run
    to_hub = ("ESTABLISHED", "127.0.0.1", (hub.port,))
    assert ranks[0]["sockets"] == ranks[3]["sockets"] == [to_hub]
    assert [rank["sockets"].count(to_hub) for rank in ranks] == [1, 1, 0, 1]
    assert all(address.endswith("127.0.0.1") for rank in ranks for _, address, _ in rank["sockets"])


def test_operators_see_names_rounds_and_kinds(run):
    hub, ranks = run
    assert all("south" in rank["error"] and "local_epochs" in rank["error"] for rank in ranks)
    for name in SITES:
        assert (hub.folder.parent / name / "output").read_text().count(f"{name}: round 0\n") == len(STRATEGIES)
        assert {"start", "control", "model update", "average"} <= audited_bytes(hub, name).keys()
    assert hub.stored_bytes() == 0


def test_a_roster_needs_own_data(tmp_path, monkeypatch):
    hub = Hub(tmp_path, SITES)
    hub.close()
    for name, value in hub.environment("north").items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=r"--roster.*Pass data='own' to FedAvgStrategy"):
        trainer_of(named("fedavg")).fit(Net(), training_loader(0))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--roster absent.yaml", "must be given together"),
        ("--ranks 2 --identity north", "must be given together"),
        ("--roster absent.yaml --identity north --site 0", "--site is for direct connections"),
        ("--roster absent.yaml --identity north", "absent.yaml"),
    ],
)
def test_bad_launcher_arguments(arguments, message, capsys):
    with pytest.raises(SystemExit):
        parse([*arguments.split(), "--", "true"])
    assert message in capsys.readouterr().err
