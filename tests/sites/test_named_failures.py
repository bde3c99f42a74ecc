"""Without fault tolerance, the other sites name a slow, killed or absent one."""

import os
import signal
from pathlib import Path

import pytest
from elastic_ranks import wait_until
from hub_runs import HubSites
from hubs import running_hub
from lightning.pytorch.callbacks import LambdaCallback
from site_runs import Net, error_of, named, run_sites, trainer_of, training_loader

pytestmark = pytest.mark.integration
TIMEOUT = 10


def train(site, fault):
    def disturb(trainer, module):
        if site != 1 or trainer.current_epoch != 1:
            return
        if fault == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == "slow":
            wait_until(lambda: len([*Path("..").glob("*/done")]) == 2)
        raise FileNotFoundError("/patients/list.csv")

    strategy = named(
        "fedavg", data="own", timeout=TIMEOUT if fault == "slow" else 200, start_timeout=8 if fault == "absent" else 200
    )
    trainer = trainer_of(strategy, callbacks=[LambdaCallback(on_before_backward=lambda *args: disturb(*args[:2]))])
    error = error_of(trainer.fit, Net(), training_loader(site))
    Path("done").write_text(error)
    return error


def train_into_file(site, fault):
    os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT), 2)
    return train(site, fault)


@pytest.mark.parametrize(
    ("fault", "message", "printed"),
    [
        ("slow", f"site 1 did not answer within timeout={TIMEOUT} s in round 1", "waiting for site 1 in round 1"),
        ("killed", "site 1 has ended", "round 0"),
    ],
    ids=["slow", "killed"],
)
def test_with_direct_connections(fault, message, printed, tmp_path):
    run_sites((1, 1, 1), tmp_path, train_into_file, fault)
    for site in (0, 2):
        assert f"RuntimeError: {message}" in (tmp_path / f"site{site}/done").read_text()
        assert f"site {site}: {printed}" in (tmp_path / f"site{site}/output").read_text()


@pytest.mark.parametrize(
    ("fault", "message", "printed"),
    [
        ("slow", f"south did not answer within timeout={TIMEOUT} s in round 1", "waiting for south in round 1"),
        ("killed", "south has ended", "round 0"),
        ("raises", "south (rank 1) has failed with FileNotFoundError", "round 0"),
        ("absent", "south did not start within start_timeout=8 s", "waiting for south"),
    ],
    ids=["slow", "killed", "raises", "absent"],
)
def test_through_the_hub(fault, message, printed, tmp_path):
    absent = ["south"] if fault == "absent" else []
    with running_hub(tmp_path) as hub, HubSites(hub, tmp_path, train, fault, absent=absent) as sites:
        assert None not in sites.exit_codes()
    for name in ("north", "west"):
        error = (tmp_path / name / "done").read_text()
        assert f"ConnectionError: {message}" in error and "patients" not in error
        assert f"{name}: {printed}" in sites.output(name)
