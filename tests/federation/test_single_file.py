"""A `.ckpt` file resumes without its directory if clients keep no state, and also after torch has saved it again."""

import shutil
from functools import partial
from io import BytesIO

import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from gpu import training
from ranks import run_ranks

from lightning_fed import (
    FedAvgStrategy,
    GossipStrategy,
    ScaffoldStrategy,
    UserLevelPrivacy,
    client_models,
    newest_complete_checkpoint,
)

FEDAVG = partial(FedAvgStrategy, num_clients=4, seed=0)
GOSSIP = partial(GossipStrategy, num_clients=4, seed=0)


def fit(strategy, epochs, resume=None, save=None, devices=1, **module):
    """The final weights. The module has BatchNorm, whose count of minibatches differs between clients."""
    torch.manual_seed(0 if resume is None else 1)
    module = FastClassifier(momentum=0.9, **module)
    trainer = silent_trainer(strategy, devices, max_epochs=epochs)
    trainer.fit(module, loaders(clients(4))[0], ckpt_path=resume)
    if save is not None:
        trainer.save_checkpoint(save)
    return module.state_dict()


def remove_directory(folder):
    (directory,) = folder.glob("*.federation-*")
    shutil.rmtree(directory)


def assert_equal(weights, expected):
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)


@pytest.mark.parametrize("options", [{}, {"cohort_size": 2, "server_optimizer": partial(torch.optim.Adam, lr=0.01)}])
def test_the_file_alone_resumes_exactly(options, tmp_path):
    fit(FEDAVG(**options), 2, save=(path := tmp_path / "a" / "it.ckpt"))
    torch.save(torch.load(path), resaved := tmp_path / "other.ckpt")
    remove_directory(path.parent)
    whole = fit(FEDAVG(**options), 3)
    assert_equal(fit(FEDAVG(**options), 3, path), whole)
    assert_equal(fit(FEDAVG(**options), 3, resaved), whole)


def on_two_ranks(path):
    fit(FEDAVG(cohort_size=3), 1, save=path, devices=2)
    if torch.distributed.get_rank() == 0:
        remove_directory(path.parent)
    torch.distributed.barrier()
    assert_equal(fit(FEDAVG(cohort_size=3), 2, path, devices=2), fit(FEDAVG(cohort_size=3), 2, devices=2))


def test_the_file_of_two_ranks_has_the_clients_of_both(tmp_path):
    run_ranks(2, on_two_ranks, path := tmp_path / "it.ckpt")
    torch.testing.assert_close(fit(FEDAVG(cohort_size=3), 2, path), fit(FEDAVG(cohort_size=3), 2))


def save_by_buffer(content, path):
    torch.save(content, buffer := BytesIO())
    path.write_bytes(buffer.getvalue())


@pytest.mark.parametrize("save", [torch.save, save_by_buffer])
def test_a_file_that_torch_saved_again_finds_its_directory(save, tmp_path):
    fit(GOSSIP(), 1, save=(path := tmp_path / "it.ckpt"))
    save(torch.load(path), path)
    assert newest_complete_checkpoint(tmp_path) == path and len(client_models(path)) == 4
    assert_equal(fit(GOSSIP(), 2, path), fit(GOSSIP(), 2))
    next(tmp_path.glob("*/clients-*.pt")).write_bytes(b"")
    with pytest.raises(ValueError, match=r"is damaged .*clients-"):
        fit(GOSSIP(), 2, path)


@pytest.mark.parametrize("strategy", [FEDAVG, GOSSIP])
def test_weights_that_were_edited_in_the_file_are_used(strategy, tmp_path):
    fit(strategy(), 1, save=(path := tmp_path / "it.ckpt"), lr=0.0)
    content = torch.load(path)
    content["state_dict"]["net.4.bias"].fill_(3.0)
    save_by_buffer(content, path)
    assert fit(strategy(), 2, path)["net.4.bias"].tolist() == pytest.approx([3.0] * 4)


@pytest.mark.parametrize(("place", "is_alone"), [("weights", True), ("weights", False), ("padding", False)])
def test_a_flipped_bit_is_detected(place, is_alone, tmp_path):
    weights = fit(FEDAVG(), 1, save=(path := tmp_path / "it.ckpt"))
    content = bytearray(path.read_bytes())
    content[content.index(weights["net.0.weight"].numpy().tobytes() if place == "weights" else b"ZZZZ")] ^= 1
    path.write_bytes(content)
    if is_alone:
        remove_directory(tmp_path)
    with pytest.raises(ValueError, match="is damaged"):
        fit(FEDAVG(), 2, path)


@pytest.mark.parametrize(
    "strategy", [GOSSIP, partial(ScaffoldStrategy, num_clients=4), partial(FEDAVG, optimizer_state="keep")]
)
def test_missing_state_is_an_error_that_offers_a_restart(strategy, tmp_path):
    saved = fit(strategy(), 1, save=(path := tmp_path / "it.ckpt"))
    remove_directory(tmp_path)
    with pytest.raises(ValueError, match=r"is missing.*on_missing_state='restart'"):
        fit(strategy(), 2, path)
    with pytest.warns(UserWarning, match="round 1 starts with all clients at the global model"):
        restarted = fit(again := strategy(on_missing_state="restart"), 2, path)
    assert again.round == 2 and not torch.equal(restarted["net.0.weight"], saved["net.0.weight"])


@pytest.mark.filterwarnings("ignore:The clients' directory")
def test_a_restart_equals_a_fit_whose_optimizers_were_reset(tmp_path):
    fit(FEDAVG(optimizer_state="keep"), 1, save=(path := tmp_path / "it.ckpt"), norm=False)
    remove_directory(tmp_path)
    restarted = fit(FEDAVG(optimizer_state="keep", on_missing_state="restart"), 2, path, norm=False)
    assert_equal(restarted, fit(FEDAVG(), 2, norm=False))


def test_a_private_run_keeps_its_secrets_out_of_the_file_and_cannot_restart(tmp_path):
    privacy = UserLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-5)
    private = partial(FEDAVG, privacy=privacy, weighting="uniform", on_missing_state="restart")
    fit(private(), 1, save=(path := tmp_path / "it.ckpt"), norm=False)
    assert "stateless" not in torch.load(path)["lightning_fed"]
    remove_directory(tmp_path)
    with pytest.raises(ValueError, match=r"is missing.*differential privacy") as error:
        fit(private(), 2, path, norm=False)
    assert "on_missing_state" not in str(error.value)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", training.BY_FAMILY)
def test_every_strategy_resumes_exactly_or_restarts(name, tmp_path):
    def run(resume=None, callbacks=(), **options):
        torch.manual_seed(0)
        trainer = silent_trainer(training.strategy(name, **options), max_epochs=2, callbacks=[*callbacks])
        trainer.fit(module := training.Net(), training.training_loader(), ckpt_path=resume)
        return module.state_dict()

    paths = [tmp_path / str(batches) / "it.ckpt" for batches in (2, 3)]  # mostly after a round, and within one
    whole = run(callbacks=[training.SaveAfter(path, int(path.parent.name)) for path in paths])
    for path in filter(lambda path: path.exists(), paths):
        remove_directory(path.parent)
        resumed = run(path, on_missing_state="restart")
        assert all(value.isfinite().all() for value in resumed.values())
        if "stateless" in torch.load(path)["lightning_fed"]:
            assert_equal(resumed, whole)
