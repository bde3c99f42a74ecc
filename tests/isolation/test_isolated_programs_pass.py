"""Correct programs pass IsolationCheck, with every way to train and to load data."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from documentation import ROOT, example, execute
from federations import Classifier, FastClassifier, clients, loaders, silent_trainer
from gpu import training
from leaking_programs import BATCH, CLIENTS, SAMPLES, Augmented, Global, Shifted, checked, loader, regression
from lightning.pytorch.callbacks import ModelCheckpoint
from module_zoo import MODULES, Adversaries, Net, Queue, Replaying, Teacher
from ranks import run_ranks
from torch.utils.data import DataLoader, IterableDataset, Subset

import lightning_fed as fed
from lightning_fed import SampleLevelPrivacy, cli, testing
from lightning_fed.callbacks import Grokfast, IsolationCheck, SharpnessAware
from lightning_fed.compression import TopK
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.usefixtures("in_tmp_path")
integration = pytest.mark.integration
BOTH = {0: 3, 2: 3}
CHEAP = (Teacher, Queue, Adversaries, Replaying)


@pytest.mark.parametrize("strategy", [fed.FedAvgStrategy, fed.DFedSAMStrategy])
@pytest.mark.parametrize("module", [pytest.param(each, marks=() if each in CHEAP else integration) for each in MODULES])
def test_the_module_zoo(module, strategy):
    data = DataLoader(regression(), 1)  # twelve steps, since one module first changes in the tenth
    assert checked(module(), strategy(num_clients=CLIENTS), data) == {0: 12, 2: 12}


@integration
@pytest.mark.parametrize("name", training.BY_FAMILY)
def test_every_strategy(name):
    check = IsolationCheck(1, timeout=60)
    training.fit(training.strategy(name), "cpu", callbacks=[check])
    assert check.compared


@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        (lambda: fed.EControlStrategy(TopK(0.5), num_clients=4), {}),
        (lambda: fed.FedAvgStrategy(num_clients=4, cohort_size=2), {"accumulate_grad_batches": 2}),
        (lambda: fed.GossipStrategy(num_clients=4, clients_per_step=4), {}),
        (lambda: fed.DittoStrategy(num_clients=4, evaluate="clients"), {"precision": "64-true"}),
        (lambda: fed.FedAvgStrategy(num_clients=4, rows_device="cpu"), {"precision": "bf16-mixed"}),
    ],
    ids=["gradients", "sampled", "vectorized", "phases", "mixed precision"],
)
def test_ways_to_train_clients_of_unequal_size(strategy, settings):
    compared = checked(FastClassifier(dropout=0.0), strategy(), loaders(clients(4))[0], **settings)
    assert len(compared) >= 2 and min(compared.values()) >= 2  # more with several rounds or phases


@integration
def test_secret_minibatches_and_noise_are_repeated():
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)
    assert checked(Net(), fed.FedAvgStrategy(num_clients=CLIENTS, sample_privacy=privacy)) == BOTH


def test_callbacks_that_keep_their_state_per_client():
    assert checked(Net(), callbacks=[SharpnessAware(), Grokfast()]) == BOTH


def test_validation_within_the_round():
    check = IsolationCheck(1)
    trainer = silent_trainer(fed.GossipStrategy(num_clients=2), max_epochs=1, val_check_interval=2, callbacks=[check])
    trainer.fit(Classifier(), *loaders(clients(2, smallest=16)))
    assert check.compared == {0: 2, 1: 2}  # in turn; in the fifth step client 1 trains by itself


class Lines(IterableDataset):
    """Reads a file that stays open, without a buffer."""

    def __init__(self, file):
        self.file, self.samples = file, regression()

    def __iter__(self):
        self.file.seek(0)
        for line in self.file:
            yield self.samples[int(line)]


def test_a_stream_keeps_its_file_offset(tmp_path):
    (tmp_path / "lines").write_text("".join(f"{index}\n" for index in range(CLIENTS * SAMPLES)))
    with open(tmp_path / "lines", "rb", buffering=0) as file:
        strategy = fed.FedAvgStrategy(num_clients=CLIENTS, local_steps=1)
        assert checked(Net(), strategy, DataLoader(Lines(file), BATCH), max_epochs=3) == dict.fromkeys(range(3), 2)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(Subset(Augmented(), range(CLIENTS * SAMPLES)))


def own_loaders(**options):
    parts = [Subset(Augmented(), range(client * SAMPLES, (client + 1) * SAMPLES)) for client in range(CLIENTS)]
    return ClientLoaders([DataLoader(part, BATCH, shuffle=True, **options) for part in parts])


WORKERS = {"num_workers": 1, "persistent_workers": True}


@pytest.mark.parametrize("options", [{}, pytest.param(WORKERS, marks=integration)], ids=["in process", "workers"])
@pytest.mark.parametrize(
    "data",
    [lambda **options: loader(Augmented(), **options), own_loaders, lambda **each: DataLoader(Stream(), BATCH, **each)],
    ids=["indexed", "own loaders", "stream"],
)
def test_seeded_augmentation(data, options):
    strategy = fed.FedAvgStrategy(num_clients=CLIENTS, local_steps=3)
    assert checked(Net(), strategy, data(**options), max_epochs=2) == {0: 3, 1: 3, 2: 6}


@pytest.mark.parametrize(
    ("step", "compared"), [(3, {0: 3, 1: 3, 2: 6}), (4, {0: 2, 1: 3, 2: 5})], ids=["between rounds", "within a round"]
)
def test_a_resumed_fit(step, compared, tmp_path):
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=step, save_top_k=-1)
    checked(Teacher(), callbacks=[saving], enable_checkpointing=True, max_epochs=2)
    assert checked(Teacher(), resume=tmp_path / f"step={step}.ckpt", max_epochs=3) == compared


def test_thread_pools_work_after_the_fork():
    class Threaded(Shifted):
        def shift(self, x):
            return pool.submit(float, torch.rand(1 << 17).sum()).result() / (1 << 17)

    torch.set_num_threads(2)
    try:
        with ThreadPoolExecutor(1) as pool:
            Threaded().shift(None)  # starts both kinds of threads
            assert checked(Threaded()) == BOTH
    finally:
        torch.set_num_threads(1)


def on_two_ranks():
    def run(module):
        return checked(module, fed.FedAvgStrategy(num_clients=4), loader(regression(4)), devices=2)

    compared = run(Teacher())
    with pytest.raises(ValueError, match=r"(?s)Client 1 does not.*RUNNING_MEAN"):
        run(Global())
    return compared


@integration
def test_all_ranks_reach_the_same_verdict():
    assert run_ranks(2, on_two_ranks, timeout=300) == [dict.fromkeys(range(4), 3)] * 2


def test_the_documented_example():
    page = ROOT / "docs" / "guides" / "your-module.md"
    trainer = execute(page, example(page, "isolation check"))["trainer"]
    trainer.fit(Net(), DataLoader(regression(4), BATCH))
    (check,) = [callback for callback in trainer.callbacks if isinstance(callback, testing.IsolationCheck)]
    assert check.compared == {0: 3, 2: 3, 3: 3}


@integration
def test_the_command_checks_a_config_and_writes_nothing(tmp_path, caplog):
    arguments = ["check", "--config", str(ROOT / "configs" / "quickstart.yaml")]
    with pytest.raises(SystemExit) as stopped:
        cli.main(arguments)
    assert stopped.value.code == 0 and "IsolationCheck passed: clients 0" in caplog.text
    assert "in rounds 0-2" in caplog.text and "epochs from 3 on" in caplog.text
    assert not any(tmp_path.iterdir())
    with pytest.raises(ValueError, match=r"the callback's attribute Rescaling\.steps"):
        cli.main([*arguments, "--trainer.callbacks+=leaking_programs.Rescaling"])


def check_compiled_network():
    (module := Net()).compile(backend="eager")
    return checked(module, max_epochs=2)


@integration
def test_a_process_that_compiles_before_its_first_backward_pass():
    assert run_ranks(1, check_compiled_network) == [{0: 3, 1: 3, 2: 6}]


@integration
def test_a_number_of_clients_that_a_hook_tells():
    class WithData(Net):
        def train_dataloader(self):
            return loader()

    silent_trainer(fed.FedAvgStrategy(), callbacks=[check := IsolationCheck(2)], max_epochs=1).fit(WithData())
    assert check.compared == BOTH
