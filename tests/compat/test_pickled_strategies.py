"""A strategy that an earlier release has pickled trains like a new one."""

import lzma
import pickle

import pytest
import torch
from pickled_strategies import FOLDER, STRATEGIES, Classifier, fit

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated")


@pytest.fixture(params=["71a68c7", "ffbceafd"])
def stored(request):
    return pickle.loads(lzma.decompress((FOLDER / f"{request.param}.pkl.xz").read_bytes()))


def assert_trains_like(strategy, name):
    loaded, new = (fit(each).lightning_module.state_dict() for each in (strategy, STRATEGIES[name]()))
    torch.testing.assert_close(loaded, new, rtol=0, atol=0)


@pytest.mark.parametrize("name", STRATEGIES)
def test_an_unused_strategy(stored, name):
    if name == "private":
        pytest.importorskip("opacus")
    assert_trains_like(pickle.loads(stored[name]), name)


@pytest.mark.parametrize("name", ["fedavg", "fedvarp"])
def test_a_used_strategy(stored, name):
    assert_trains_like(pickle.loads(stored[f"used {name}"]), name)


def test_a_strategy_among_the_hyperparameters_of_a_checkpoint(stored, tmp_path):
    (tmp_path / "a.ckpt").write_bytes(stored["checkpoint"])
    hyperparameters = torch.load(tmp_path / "a.ckpt", weights_only=False)["hyper_parameters"]
    assert_trains_like(Classifier(**hyperparameters).hparams.strategy, "fedavg")


def test_a_pickle_of_this_release_is_not_constructed_again(monkeypatch):
    strategy = STRATEGIES["changed"]()
    monkeypatch.setattr(type(strategy), "__init__", None)
    assert pickle.loads(pickle.dumps(strategy)).factor == 0.25
