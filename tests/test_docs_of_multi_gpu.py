"""The Python and YAML examples of the multi-GPU guide describe the same layouts."""

import re
from pathlib import Path

import pytest
from lightning.pytorch import Trainer

from lightning_fed import FedAvgStrategy
from lightning_fed.cli import FederatedCLI

ROOT = Path(__file__).parents[1]


@pytest.mark.integration
def test_layouts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["lightning-fed"])
    guide = (ROOT / "docs/guides/multi-gpu-and-multi-node.md").read_text().replace("gpu", "cpu")
    examples = re.findall(r"```python\n(.*?)```\s+<!-- [^>]+ -->\n```yaml\n(.*?)```", guide, re.DOTALL)
    assert len(examples) == 3
    for code, config in examples:
        names = {"Trainer": Trainer, "FedAvgStrategy": FedAvgStrategy}
        exec(code, names)
        Path("layout.yaml").write_text(config)
        arguments = [f"--config={ROOT / 'configs/fedavg.yaml'}", "--config=layout.yaml", "--trainer.logger=false"]
        cli = FederatedCLI(arguments, run=False)
        assert cli.trainer.strategy.layout == names["trainer"].strategy.layout
        assert cli.datamodule.num_clients == cli.trainer.strategy.num_clients
