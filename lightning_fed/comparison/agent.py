"""The command of ``sweep.yaml``: trains one run of a comparison, so that ``compare`` reuses its results."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from lightning_fed.comparison.runs import DONE


def train(planned: Path) -> int:
    """Train the run in whose folder a config is; returns the exit code of ``lightning-fed fit``."""
    done, config = planned.with_name(DONE), planned.with_name("config.yaml")
    shutil.copyfile(planned, config)
    done.unlink(missing_ok=True)  # its results are about to be replaced
    code = subprocess.call([sys.executable, "-m", "lightning_fed", "fit", "--config", str(config)])
    if code == 0:
        done.touch()
    return code


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    sys.exit(train(parser.parse_args().config))
