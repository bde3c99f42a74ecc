"""What the parent process has after a fit in forked ranks, as in a notebook."""

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer

from lightning_fed import FedAvgStrategy, FedInsStrategy, SampleLevelPrivacy, UserLevelPrivacy

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def in_notebook():
    """Calls functions in a new interpreter, because Lightning does not fork from a forked process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), use_loopback) as pool:
        yield lambda function, *args: pool.submit(function, *args).result(300)


def use_loopback():
    os.environ["MASTER_ADDR"] = "127.0.0.1"


def epsilons_of_two_fits(devices):
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)
    strategy = FedAvgStrategy(num_clients=4, sample_privacy=privacy, start_method="fork")
    module, spent = FastClassifier(norm=False), []
    for _ in range(2):
        silent_trainer(strategy, devices, max_epochs=1).fit(module, *loaders(clients(4)))
        spent.append(strategy.client_epsilons().tolist())
    return spent


def test_privacy_accounting_continues_in_the_next_trainer(in_notebook):
    first, second = forked = in_notebook(epsilons_of_two_fits, 2)
    assert len(first) == 4 and 0 < first[0] < second[0]
    assert forked == epsilons_of_two_fits(1)


def user_level_epsilons(privacy):
    strategy = FedAvgStrategy(num_clients=4, weighting="uniform", privacy=privacy, start_method="fork")
    module, spent = FastClassifier(norm=False), []
    for trained in (module, module, FastClassifier(norm=False)):
        silent_trainer(strategy, 2, max_epochs=1).fit(trained, loaders(clients(4))[0])
        spent.append(strategy.epsilon())
    return spent


def test_user_level_accounting_continues_for_the_same_module(in_notebook):
    privacy = UserLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)
    assert in_notebook(user_level_epsilons, privacy) == [privacy.epsilon(rounds, 4, 4) for rounds in (1, 2, 1)]


def use_clients_after_fit(folder):
    strategy = FedAvgStrategy(num_clients=4, evaluate="clients", start_method="fork")
    trainer = silent_trainer(strategy, 2, max_epochs=1, enable_checkpointing=True, default_root_dir=folder)
    module, (training, validation) = FastClassifier(), loaders(clients(4))
    trainer.fit(module, training, validation)
    logged = float(trainer.callback_metrics["val/loss"])
    with pytest.warns(UserWarning, match="only the consensus model"):
        trainer.save_checkpoint(folder / "late.ckpt")
    with pytest.raises(Exception, match="they ended with the ranks"):
        trainer.validate(module, validation, verbose=False)
    return logged, trainer.validate(module, validation, ckpt_path="best", verbose=False)[0]["val/loss"]


def test_the_clients_are_available_only_from_checkpoints_of_the_fit(in_notebook, tmp_path):
    logged, restored = in_notebook(use_clients_after_fit, tmp_path)
    assert restored == pytest.approx(logged, rel=1e-5)


def logits_of_fedins(devices):
    torch.manual_seed(0)
    module, data = FastClassifier(norm=False), clients(2)
    strategy = FedInsStrategy(num_clients=2, evaluate="consensus", start_method="fork", seed=0)
    silent_trainer(strategy, devices, max_epochs=1).fit(module, loaders(data)[0])
    return module.eval()(data[0][0][None]).flatten().tolist()


def test_the_module_gets_the_pool_of_fedins(in_notebook):
    assert in_notebook(logits_of_fedins, 2) == pytest.approx(logits_of_fedins(1), abs=1e-6)
