"""Texts are cut into sequences, documents stay with their clients, and the next character can be learned."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import seed_everything

from lightning_fed import FedAvgStrategy
from lightning_fed.data import TextDataModule
from lightning_fed.modules import CharacterModel
from lightning_fed.partition import Dirichlet


def speakers(folder: Path, **lines: str) -> Path:
    for speaker, line in lines.items():
        (folder / f"{speaker}.txt").write_text(line, encoding="utf-8")
    return folder


def test_a_text_is_cut_into_sequences_and_what_follows(tmp_path: Path) -> None:
    line = "".join(chr(ord("a") + place % 26) for place in range(45))
    data = TextDataModule(speakers(tmp_path, ann=line, bob="äh?"), length=4, num_clients=1)
    parts = [list(zip(*part.tensors)) for part in data.datasets[:3]]
    assert [len(part) for part in parts] == [9, 1, 1]  # eleven sequences; bob's four bytes lack one to predict
    in_order = [*parts[0][:8], parts[1][0], parts[2][0], parts[0][8]]
    for number, (characters, following) in enumerate(in_order):
        start = 4 * number
        assert bytes(characters.tolist()).decode() == line[start : start + 4]
        assert bytes(following.tolist()).decode() == line[start + 1 : start + 5]


def test_documents_stay_together_unless_they_are_mixed() -> None:
    data = TextDataModule(num_clients=10)
    assert (np.count_nonzero(data.label_counts, axis=0) <= 1).all() and data.label_counts.sum(axis=1).min() > 100
    mixed = TextDataModule(num_clients=10, partitioner=Dirichlet(100.0)).label_counts
    assert (np.count_nonzero(mixed, axis=0) > 5).any() and mixed.sum() == data.label_counts.sum()


@pytest.mark.slow
def test_the_next_character_is_learned_better_than_from_the_last_one_alone() -> None:
    seed_everything(0, verbose=False)
    data = TextDataModule(num_clients=20)
    characters, following = data.datasets.train.tensors
    pairs = torch.bincount((256 * characters + following).flatten(), minlength=256**2).view(256, 256)
    shown, wanted = data.datasets.val.tensors
    from_the_last_one = (pairs.argmax(dim=1)[shown] == wanted).float().mean()
    trainer = silent_trainer(
        FedAvgStrategy(num_clients=20, cohort_size=5), max_epochs=8, check_val_every_n_epoch=8, gradient_clip_val=1.0
    )
    trainer.fit(CharacterModel(lr=10.0), data)
    assert trainer.callback_metrics["val/acc"] > from_the_last_one + 0.05 > 0.3


def test_a_folder_without_usable_text(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"folder='.*' has no \.txt files"):
        TextDataModule(tmp_path)
    speakers(tmp_path, ann="short")
    with pytest.raises(ValueError, match="no text of more than length=80 characters"):
        TextDataModule(tmp_path)
    (tmp_path / "bob.txt").write_bytes("привет".encode("cp1251"))
    with pytest.raises(ValueError, match=r"bob\.txt' is not in UTF-8"):
        TextDataModule(tmp_path)
