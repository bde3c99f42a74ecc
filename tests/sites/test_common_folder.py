"""What a site has differently from the one that writes the ordinary file comes back from its own file."""

import warnings
from types import SimpleNamespace

import pytest
import torch

from lightning_fed.features.sites.common_folder import differing_entries, put_entries
from lightning_fed.federation.checkpoints.disks import Disk


def checkpoint_of(site):
    return {
        "state_dict": {"shared": torch.ones(2), "head": torch.full((2,), float(site))},
        "optimizer_states": [{"state": {0: site}, "param_groups": [{"lr": 0.1 + site}]}],
        "callbacks": {"ModelCheckpoint": {"best_model_path": f"{site}.ckpt"}, "Counter": {"count": site}},
        "DataModule": {"mean": 10.0 * site},
        "threshold": 0.5,
    }


def test_a_site_gets_its_own_entries_and_the_edits_of_the_common_ones():
    sent = []
    ranks = SimpleNamespace(gather_plain=lambda value: sent.append(value) or sent)
    assert differing_entries(checkpoint_of(0), ranks, Disk(True, True, [0, 1])) == []
    entries = differing_entries(checkpoint_of(1), ranks, Disk(False, True, [0, 1]))
    assert sent[1] == {}

    loaded = checkpoint_of(0) | {"threshold": 0.7}
    loaded["state_dict"]["shared"] = torch.zeros(2)
    put_entries(loaded, entries)
    assert {name: value.tolist() for name, value in loaded.pop("state_dict").items()} == {
        "shared": [0, 0],
        "head": [1, 1],
    }
    assert loaded == {
        "optimizer_states": [{"state": {0: 0}, "param_groups": [{"lr": 1.1}]}],
        "callbacks": {"ModelCheckpoint": {"best_model_path": "0.ckpt"}, "Counter": {"count": 1}},
        "DataModule": {"mean": 10.0},
        "threshold": 0.7,
    }


@pytest.mark.parametrize(
    ("key", "other", "warns"), [("scaler", 1, True), ("scaler", 0, False), ("hyper_parameters", 1, False)]
)
def test_a_site_warns_of_its_own_objects_that_a_client_file_cannot_hold(key, other, warns):
    sent = []
    ranks = SimpleNamespace(gather_plain=lambda value: sent.append(value) or sent)
    differing_entries({key: SimpleNamespace(mean=0)}, ranks, Disk(True, True, [0, 1]))
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert differing_entries({key: SimpleNamespace(mean=other)}, ranks, Disk(False, True, [0, 1])) == []
    assert any(f"this site's {key!r}" in str(each.message) for each in caught) == warns
