"""Three sites train on their own CSV files with the commands of docs/guides/tables.md, on this machine.

    python examples/sites/table_demo.py

They connect through a hub if nats-server and the extra `hub` are installed, and otherwise directly.
"""

import csv
import json
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from sklearn.datasets import load_breast_cancer

SITES = {"north": slice(0, 250), "south": slice(250, 430), "west": slice(430, None)}
PROGRAM = [sys.executable, "-c", "from lightning_fed_command import main; main()"]
FIT = "lightning-fed fit --config table_sites.yaml --config columns.yaml --data.train patients.csv --ckpt_path last"
TIMEOUT = 900  # seconds


def start(folder, command):
    """Show a command, and start it with its output in the folder's output.txt."""
    print(f"{folder.name}$ {command}", flush=True)
    words = [part for word in shlex.split(command) for part in (PROGRAM if word == "lightning-fed" else [word])]
    with open(folder / "output.txt", "a") as output:
        return subprocess.Popen(words, cwd=folder, stdout=output, stderr=output)


def run(commands):
    """Run a command in each folder at the same time, and end the demo if one fails."""
    with ExitStack() as stack:
        processes = {folder: stack.enter_context(start(folder, command)) for folder, command in commands.items()}
        for process in processes.values():
            stack.callback(process.terminate)
        deadline = time.monotonic() + TIMEOUT
        while {process.poll() for process in processes.values()} != {0}:
            for folder, process in processes.items():
                if process.poll() or time.monotonic() > deadline:
                    sys.exit(f"{(folder / 'output.txt').read_text()}\nThe command in {folder} has not succeeded.")
            time.sleep(0.1)


def write_tables(root):
    """The Wisconsin breast cancer data (Wolberg, Street and Mangasarian) that scikit-learn ships."""
    data = load_breast_cancer(as_frame=True)
    table = data.data.iloc[:, :10].assign(outcome=data.target_names[data.target])
    table.insert(0, "patient_id", [f"P{number:04d}" for number in table.index])
    for name, rows in SITES.items():
        (root / name).mkdir()
        table[rows].to_csv(root / name / "patients.csv", index=False)


def can_run_hub():
    try:
        from lightning_fed.hub.server import find_server

        return bool(find_server())
    except (ImportError, FileNotFoundError):
        return False


def train_through_hub(hub, sites, port):
    hub.mkdir()
    run({folder: f"lightning-fed identity {folder.name}" for folder in (hub, *sites)})
    certificates = {folder.name: (folder / f"{folder.name}.crt").read_text() for folder in (hub, *sites)}
    roster = {
        "hub": {"address": f"127.0.0.1:{port}", "certificate": certificates.pop("hub")},
        "sites": [{"name": name, "certificate": text} for name, text in certificates.items()],
    }
    for folder in (hub, *sites):
        (folder / "roster.yaml").write_text(json.dumps(roster, indent=1))
    with start(hub, "lightning-fed hub roster.yaml") as server:
        try:
            run({site: f"lightning-fed launch --roster roster.yaml --identity {site.name} -- {FIT}" for site in sites})
            run({hub: "lightning-fed status --roster roster.yaml --identity hub"})
            print(*(hub / "output.txt").read_text().splitlines()[-1 - len(sites) :], sep="\n")
        finally:
            server.terminate()


def train_directly(sites, port):
    print("nats-server or the extra `hub` is missing, so the sites connect directly.")
    launch = f"lightning-fed launch --sites 1,1,1 --start-timeout {TIMEOUT}"
    stores = [f"--listen 127.0.0.1 --port {port}", *[f"--store 127.0.0.1:{port}"] * 2]
    run({site: f"{launch} --site {number} {stores[number]} -- {FIT}" for number, site in enumerate(sites)})


def main():
    Path("runs").mkdir(exist_ok=True)
    root = Path(tempfile.mkdtemp(prefix="sites-", dir="runs"))
    sites = [root / name for name in SITES]
    write_tables(root)
    run({sites[0]: "lightning-fed columns patients.csv --target outcome"})
    for site in sites[1:]:
        shutil.copy(sites[0] / "columns.yaml", site)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    if can_run_hub():
        train_through_hub(root / "hub", sites, port)
    else:
        train_directly(sites, port)
    run(dict.fromkeys(sites, "lightning-fed report runs/sites"))
    print("site   own AUROC  pooled  report")
    for number, site in enumerate(sites):
        with open(site / f"runs/sites/metrics_site_{number}.csv") as file:
            last = {row["name"]: float(row["value"]) for row in csv.DictReader(file)}
        own, pooled = last[f"val/auroc/site_{number}"], last["val/auroc"]
        print(f"{site.name:<7}{own:<11.3f}{pooled:<8.3f}{site / 'runs/sites/report.html'}")


if __name__ == "__main__":
    main()
