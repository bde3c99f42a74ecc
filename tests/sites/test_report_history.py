"""Saved reports and outages refer to sites by index, so they are restored only for the same sites in the same order."""

from types import SimpleNamespace

import pytest
import torch

from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks
from lightning_fed.features.fault_tolerance.sites import extension
from lightning_fed.features.sites.report_history import ReportHistory


@pytest.mark.parametrize("later", ["abc", "ab", "abcd", "abd", "bac"])
def test_the_history_is_restored_only_for_the_same_sites(later, monkeypatch):
    def site_among(names):
        monkeypatch.setattr(extension, "site_name", names.__getitem__)
        ranks, layout = ElasticRanks(0, len(names), torch.device("cpu")), SimpleNamespace(num_hosts=len(names))
        return extension.FaultTolerantSites(SimpleNamespace(ranks=ranks, layout=layout, peers=None), None)

    history = ReportHistory({"evaluation": {2: [[1, 0], {"loss": 0.5}]}}, {"stopping": [([2], {"wait_count": 1})]})
    saving, checkpoint = site_among("abc"), {}
    saving.federation.ranks.history = history
    saving.on_save_checkpoint(checkpoint)
    resumed = site_among(later)
    resumed.on_load_checkpoint(checkpoint)
    assert resumed.federation.ranks.history == (history if later == "abc" else ReportHistory())
