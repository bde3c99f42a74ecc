"""Large libraries are imported only by the programs and subcommands that use them."""

import subprocess
import sys

import pytest
from documentation import ROOT

import lightning_fed

pytestmark = pytest.mark.integration


def run(code, *arguments):
    """The output of a new interpreter, and the packages that it has imported."""
    command = [sys.executable, "-X", "importtime", "-c", code, *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=True)
    return result.stdout, {line.rpartition("| ")[2].strip() for line in result.stderr.splitlines()}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--version", f"lightning-fed {lightning_fed.__version__}\n"),
        ("--help", "compare"),
        *((f"{name} --help", f"lightning-fed {name}") for name in ("hub", "identity", "status")),
    ],
)
def test_commands_that_do_not_train_start_without_torch(arguments, expected):
    output, imported = run("from lightning_fed_command import main; main()", *arguments.split())
    assert expected in output and "torch" not in imported


def test_a_small_classifier_needs_no_model_library():
    _, imported = run("from lightning_fed import callbacks, data, modules; modules.ImageClassifier('small_convnet')")
    assert "torch" in imported and not imported & {"diffusers", "nats", "plotly", "timm", "wandb"}
