"""Old import paths give the current objects."""

import sys
from pkgutil import resolve_name

import pytest

import lightning_fed
from lightning_fed.compat.api.moved import MOVED
from lightning_fed.federation.clients.bank import ClientBank


@pytest.mark.parametrize(
    ("old", "expected"),
    [
        ("strategies.fedavg:FedAvgStrategy", lightning_fed.FedAvgStrategy),
        ("federation.clients:ClientBank", ClientBank),
        ("old_package.clients.bank:ClientBank", ClientBank),
        ("moved_twice:FedAvgStrategy", lightning_fed.FedAvgStrategy),
    ],
)
def test_an_old_path_warns_with_the_new_one(old, expected, monkeypatch):
    monkeypatch.setitem(MOVED, "old_package", "federation")
    monkeypatch.setitem(MOVED, "moved_twice", "strategies.fedavg")
    with pytest.warns(DeprecationWarning, match=f"use `{expected.__module__}.{expected.__name__}`"):
        assert resolve_name(f"lightning_fed.{old}") is expected
    for name in [name for name in sys.modules if "old_package" in name or "moved_twice" in name]:
        del sys.modules[name]


@pytest.mark.parametrize("module", ["federation.local_rules", "federation.clients", "nowhere"])
def test_unknown_names_are_import_errors(module):
    with pytest.raises(ImportError):
        exec(f"from lightning_fed.{module} import Unknown")
