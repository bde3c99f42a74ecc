"""The commands of the guide to sites behind firewalls, as an unprivileged user at three isolated sites."""

import gzip
import json
import os
import re
import runpy
import shutil
import struct
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import torch
from documentation import ROOT, example
from hubs import eventually, require_server
from namespaces import NOBODY, Machine, connect, kill, why_no_namespaces
from ranks import SEARCH_PATH

from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration

GUIDE = ROOT / "docs/guides/sites-behind-firewalls.md"
FASHION = Path("/usr/share/datasets/fashion-mnist")
PROGRAM = Path(__file__).with_name("fashion_site.py")
TOOLS = ("nft", "ip", "ss", "setpriv", "unshare", "nsenter")
RANKS = {"north": 1, "south": 1, "west": 2}
HUB, *ADDRESSES = (f"192.0.2.{host}" for host in range(1, 5))  # these exist only in the test's namespaces
SAMPLES, VALIDATION = (200, 400, 800), 100
DEADLINE = 400.0  # seconds for each wait, most of them for imports

FIREWALL = f"""nft -f - <<END
table inet firewall {{
    chain input {{
        type filter hook input priority filter; policy drop;
        iifname "lo" accept
        ct state established accept
    }}
    chain output {{
        type filter hook output priority filter; policy drop;
        oifname "lo" accept
        ip daddr {HUB} tcp dport 8443 accept
    }}
}}
END"""
# Records all packets until the file "stop" exists, then prints how many it missed. Port 9000 tests the firewalls.
CAPTURE = """python -c '
import os, select, socket, struct
other_port = socket.create_server(("", 9000))
capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
capture.setsockopt(socket.SOL_SOCKET, 33, 2**28)  # SO_RCVBUFFORCE
with open("packets", "wb") as file:
    while (ready := select.select([capture], [], [], 0.5)[0]) or not os.path.exists("stop"):
        file.write(capture.recv(2**17) if ready else b"")
print(struct.unpack("II", capture.getsockopt(263, 6, 8))[1])  # PACKET_STATISTICS
'"""


@pytest.fixture
def hub(tmp_path):
    """The hub's machine, which records its traffic."""
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("needs root on Linux, to make network namespaces")
    require_server()
    missing = [tool for tool in TOOLS if not shutil.which(tool)] + ([] if FASHION.exists() else [str(FASHION)])
    if reason := f"needs {', '.join(missing)}; .ci/run names the Debian packages" if missing else why_no_namespaces():
        pytest.skip(reason)
    with machine(tmp_path / "hub") as hub:
        hub.capture = hub.start(CAPTURE, "missed.txt", root=True)
        wait_until([hub], (hub.folder / "packets").exists, [hub.capture])
        yield hub


@pytest.fixture
def sites(hub, tmp_path):
    """Three machines that reach only the port of the running hub, with their identities, data and program."""
    with ExitStack() as stack:
        sites = [stack.enter_context(machine(tmp_path / name)) for name in RANKS]
        for number, site in enumerate(sites):
            write_data(site.folder, number)
            shutil.copy(PROGRAM, site.folder / "train.py")
            connect(hub, HUB, site, ADDRESSES[number], f"cable{number}")
            assert reaches_another_port(site, 30)
            site.run(FIREWALL, root=True)
            assert not reaches_another_port(site, 0.5)
        roster = "".join(example(GUIDE, "roster", "yaml")).replace("hub.example.org", HUB)
        assert HUB in roster
        for each in (hub, *sites):
            each.run(command("identity", each))
            (each.folder / "roster.yaml").write_text(roster)
            for other in {hub, *sites} - {each}:
                shutil.copy(each.folder / f"{each.folder.name}.crt", other.folder)
        server = hub.start(command("hub", hub), "log.txt")
        wait_until([hub], lambda: "The hub listens" in (hub.folder / "log.txt").read_text(), [server])
        yield sites


@contextmanager
def machine(folder):
    folder.mkdir()
    os.chown(folder, NOBODY, NOBODY)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": SEARCH_PATH,
        "CUDA_VISIBLE_DEVICES": "",
        "HOME": str(folder),
        "TMPDIR": "/run",
    }
    sources = [ROOT / name for name in ("lightning_fed", "lightning_fed_command", "configs", "tests/startup")]
    with Machine(folder, environment) as made:
        made.expose([folder, *sources, sys.prefix, sys.base_prefix, Path(require_server()).parent])
        yield made


def write_data(folder, site):
    for split, source, first, count in (
        ("train", "train", sum(SAMPLES[:site]), SAMPLES[site]),
        ("val", "t10k", site * VALIDATION, VALIDATION),
    ):
        images = read(f"{source}-images-idx3-ubyte.gz", 16 + 784 * first, 784 * count).view(count, 784) / 255
        labels = read(f"{source}-labels-idx1-ubyte.gz", 8 + first, count).long()
        torch.save((images, labels), folder / f"{split}.pt")


def read(name, offset, size):
    with gzip.open(FASHION / name) as file:
        file.seek(offset)
        return torch.frombuffer(bytearray(file.read(size)), dtype=torch.uint8)


def command(name, machine):
    (line,) = "".join(example(GUIDE, name, "sh")).splitlines()
    return line.replace("north", machine.folder.name)


def reaches_another_port(site, seconds):
    attempt = f"timeout {seconds} bash -c 'echo plain text of {site.folder.name} >/dev/tcp/{HUB}/9000'"
    return site.run(f"{attempt} && echo yes || true") == "yes\n"


def launch(sites, number):
    return sites[number].start(command("launch", sites[number]), "launch.txt")


def assert_only_connected_to_the_hub(sites):
    for site in sites:
        sockets = [each for each in site.sockets() if each[0] != "TIME-WAIT" and each[2] != f"{HUB}:9000"]
        if RANKS[site.folder.name] > 1:
            sockets = [each for each in sockets if not re.search(r"127\.0\.0\.1|\[::1\]", each[1])]
        assert [(state, remote) for state, _, remote in sockets] == [("ESTAB", f"{HUB}:8443")]


def captured(hub):
    (hub.folder / "stop").touch()
    hub.run("ip link set lo down; for n in 0 1 2; do ip link set cable$n down; done", root=True)
    assert hub.capture.wait(DEADLINE) == 0 and (hub.folder / "missed.txt").read_text() == "0\n"
    return (hub.folder / "packets").read_bytes()


def wait_until(sites, condition, launchers=()):
    """Fails, with the output of all sites, at the deadline or as soon as a launcher has failed."""
    deadline = time.monotonic() + DEADLINE
    while not condition():
        if time.monotonic() > deadline or any(launcher.poll() for launcher in launchers):
            logs = [path for site in sites for path in site.folder.glob("l*.txt")]
            pytest.fail("\n".join(f"{path}:\n{path.read_text()[-5000:]}" for path in logs))
        time.sleep(0.1)


def have_reached(site, round, num_ranks=1):
    return len([*site.folder.glob(f"at-{round}-*")]) == num_ranks


def results_of(sites, launchers):
    """The result of each rank, once all have ended with the same trained model."""
    wait_until(sites, lambda: all(launcher.poll() == 0 for launcher in launchers), launchers)
    results = [json.loads(path.read_text()) for site in sites for path in sorted(site.folder.glob("result-*.json"))]
    assert len(results) == 4
    for result in results:
        assert torch.equal(torch.tensor(result["weights"]), torch.tensor(results[0]["weights"]))
        assert result["metrics"]["val/acc"] > 0.55 and result["user"] == NOBODY
        assert all(f"val/acc/site_{site}" in result["metrics"] for site in range(3))
    return results


def test_sites_equal_their_simulation_and_their_traffic_is_encrypted(hub, sites, tmp_path, monkeypatch):
    program = runpy.run_path(str(PROGRAM))
    cases = [*(f"{name}/raise" for name in program["STRATEGIES"]), "fedavg/drop"]
    for site in sites:
        (site.folder / "fit.py").write_text("".join(example(GUIDE, "fit")))
        (site.folder / "hold-2").touch()
        site.environment["FURTHER_FITS"] = " ".join(cases)
    launchers = [launch(sites, number) for number in range(3)]
    wait_until(sites, lambda: all(have_reached(site, 2, RANKS[site.folder.name]) for site in sites), launchers)
    assert_only_connected_to_the_hub(sites)
    status = command("status", sites[0])
    eventually(lambda: re.findall(r"(\w+) +yes +[123] +now", sites[0].run(status)) == [*RANKS])
    for site in sites:
        (site.folder / "hold-2").unlink()
    results = results_of(sites, launchers)
    assert all(result["trained"] == [*range(8)] for result in results)

    traffic, mark = captured(hub), program["MARK"]
    audits = [(site.folder / f"{site.folder.name}.audit.jsonl").read_text() for site in sites]
    audited = sum(json.loads(line)["bytes"] for line in "".join(audits).splitlines())
    assert 2 * audited < len(traffic) < 3 * audited  # each message enters and leaves the hub
    assert all(f"plain text of {name}".encode() in traffic for name in RANKS)
    shares = (1, 1 / 3, *SAMPLES, *(samples / sum(SAMPLES) for samples in SAMPLES))
    marks = [struct.pack(kind, mark * share) * 2 for kind in "fd" for share in shares]
    marks += [struct.pack("4f", *results[0]["weights"][:4]), b"val/acc", b"mail.north"]
    assert not [mark for mark in marks if mark in traffic]

    monkeypatch.chdir(tmp_path)
    loaders = [program["loader"]("train", tmp_path / name, ranks) for name, ranks in RANKS.items()]
    differences = {}
    for case in cases:
        strategy = program["STRATEGIES"][case.split("/")[0]](num_clients=3)
        simulated = torch.tensor(program["fit"](strategy, ClientLoaders(lambda site: loaders[site])))
        differences[case] = (torch.tensor([result[case] for result in results]) - simulated).abs().max().item()
    print(differences)
    assert all(difference < 1e-6 for difference in differences.values())


@pytest.mark.slow
def test_a_killed_site_rejoins_from_its_own_disk(sites):
    program = "".join(example(GUIDE, "fit")).replace('data="own"', 'data="own", on_peer_loss="drop", min_sites=2')
    for site in sites:
        (site.folder / "fit.py").write_text(program)
        for round in (2, 4):
            (site.folder / f"hold-{round}").touch()
    launchers = [launch(sites, number) for number in range(3)]
    wait_until(sites, lambda: have_reached(sites[2], 2, num_ranks=2), launchers)
    assert_only_connected_to_the_hub(sites)
    assert kill(launchers.pop()) >= 3  # the launcher and two ranks
    for site in sites:
        (site.folder / "hold-2").unlink()
    wait_until(sites, lambda: have_reached(sites[0], 4) and have_reached(sites[1], 4), launchers)
    launchers.append(launch(sites, 2))
    wait_until(sites, lambda: have_reached(sites[2], 4, num_ranks=2), launchers)
    for site in sites:
        (site.folder / "hold-4").unlink()
    results = results_of(sites, launchers)
    for survivor in results[:2]:
        assert survivor["loaded_epoch"] is None and survivor["trained"] == [*range(8)]
    for returned in results[2:]:
        assert returned["loaded_epoch"] == 1  # the other sites' disks have later rounds
        assert {6, 7} <= {*returned["trained"]} <= {4, 5, 6, 7}
