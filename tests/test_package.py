"""The package as others get it: built, and installed beside its dependencies, away from the repository."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
from documentation import ROOT

import lightning_fed

# What is added to the commands of the README, so that each takes seconds.
SHORTER = {
    "fit": ["--trainer.max_epochs=1", "--trainer.limit_train_batches=2"],
    "compare": ["--seeds=1", "--grid=null", "--baselines=null", '--variants={"FedAvg": {}}', '--budget={"rounds": 1}'],
    "report": [],
    "sample": ["--num=4"],
}


def run(*command: str | Path, cwd: Path) -> str:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests" / "startup")}  # and not this repository
    result = subprocess.run(
        [*map(str, command)], cwd=cwd, env=environment, text=True, timeout=600, capture_output=True, check=False
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr[-2000:]
    return result.stdout


@pytest.mark.integration
def test_an_installed_wheel_runs_every_command_of_the_readme(tmp_path: Path) -> None:
    source, built, environment = tmp_path / "source", tmp_path / "built", tmp_path / "environment"
    for folder in ("lightning_fed", "lightning_fed_command", "configs"):
        shutil.copytree(ROOT / folder, source / folder, symlinks=True)
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, source)
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", built, source, cwd=tmp_path)
    run(sys.executable, "-m", "twine", "check", "--strict", *built.iterdir(), cwd=tmp_path)

    venv.create(environment, with_pip=False)
    python, paths = environment / "bin" / "python", {"base": str(environment), "platbase": str(environment)}
    # A path file makes the dependencies importable, and not this repository, whose own path file lies among them.
    installed = Path(sysconfig.get_path("purelib", "venv", paths))
    (installed / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (wheel,) = built.glob("*.whl")
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--no-index", wheel, cwd=tmp_path)
    assert (installed / "lightning_fed" / "py.typed").is_file()
    assert wheel.name.startswith(f"lightning_fed-{lightning_fed.__version__}-")

    program = environment / "bin" / "lightning-fed"
    run(program, "configs", cwd=tmp_path)
    assert len([*tmp_path.glob("configs/**/*.yaml")]) == len([*ROOT.glob("configs/**/*.yaml")])
    rows = (f"{'ab'[row % 2]},{20 + row % 17},{'ill' if row % 3 else 'well'}" for row in range(40))
    (tmp_path / "patients.csv").write_text("\n".join(["site,age,outcome", *rows]))
    for line in re.findall(r"^lightning-fed .*", (ROOT / "README.md").read_text(), re.MULTILINE):
        _, subcommand, *arguments = shlex.split(line, comments=True)
        run(program, subcommand, *arguments, *SHORTER[subcommand], cwd=tmp_path)
    for written in ("runs/comparison/report.html", "grid.png", "generator/model_index.json"):
        assert (tmp_path / written).is_file()
    (report,) = tmp_path.glob("runs/table/**/report.html")
    assert "on patients.csv" in report.read_text()


def test_the_changelog_begins_with_this_version() -> None:
    newest = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    release, is_unreleased, _ = lightning_fed.__version__.partition(".dev")
    assert newest.split()[0] == release and ("unreleased" in newest) == bool(is_unreleased)
