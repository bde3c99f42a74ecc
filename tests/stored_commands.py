"""The stored runs that commands make, in the working directory; ``stored_runs.py`` records them."""

import json
from pathlib import Path

import numpy as np
import yaml


def named(path, **settings):
    return {"class_path": path, "init_args": settings}


def compare(**settings):
    """A comparison of one run."""
    from lightning_fed.comparison import compare

    strategy = named("lightning_fed.FedAvgStrategy", num_clients=2, local_steps=1)
    base = {
        "trainer": {"accelerator": "cpu", "devices": 1, "max_epochs": 2, "strategy": strategy},
        "model": named("lightning_fed.modules.ImageClassifier", model="mlp"),
        "data": named("lightning_fed.data.DigitsDataModule", num_clients=2),
    }
    base["trainer"] |= {"logger": False, "enable_checkpointing": False}
    Path("base.yaml").write_text(yaml.safe_dump(base))
    return compare("base.yaml", **{"variants": {"FedAvg": {}}, "seeds": 1, "out": "out", **settings})


def write_table():
    """Numbers with gaps, words, codes with leading zeros, and a target of words."""
    lines = ["shop,price,weight,color,aisle,sold"]
    for row, (price, weight, color) in enumerate(np.random.RandomState(1).normal(size=(48, 3))):
        cells = ["ab"[row % 2], f"{20 + 4 * price:.1f}", f"{weight:.2f}" if row % 5 else ""]
        lines.append(",".join([*cells, "red" if color > 0 else "blue", f"0{row % 3}", "yes" if price < 0 else "no"]))
    Path("goods.csv").write_text("\n".join(lines) + "\n")


def fit_table(epochs, *arguments):
    """``lightning-fed fit`` in a new version folder of ``logs``; returns the module."""
    from lightning_fed.cli import FederatedCLI

    trainer = {"accelerator": "cpu", "devices": 1, "max_epochs": epochs, "enable_progress_bar": False}
    trainer["strategy"] = named("lightning_fed.FedAvgStrategy", optimizer_state="keep")
    trainer["logger"] = named("CSVLogger", save_dir="logs", name="goods")
    trainer["callbacks"] = [named("ModelCheckpoint", save_last=True, save_top_k=0)]
    config = {
        "trainer": trainer,
        "model": named("lightning_fed.modules.TabularModel", target="sold", hidden_size=3, lr=0.05),
        "data": named("lightning_fed.data.ClientDataModule", train="goods.csv", client_column="shop"),
    }
    return FederatedCLI(["fit", f"--config={json.dumps(config)}", *arguments]).model


def predictions(module):
    """For raw rows, of which one has a missing number and an unknown word."""
    rows = [dict(price=14, weight=0.5, color="red", aisle="01"), dict(price=25, weight=None, color="x", aisle="02")]
    return module.predict(rows)["p(yes)"].tolist()
