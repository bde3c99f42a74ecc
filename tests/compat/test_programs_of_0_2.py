"""Programs that ran with 0.2.0 and that 0.3.0 rejected."""

from functools import partial

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from federations import silent_trainer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.data import ClientDataModule, ClientLoaders, FederatedDataset
from lightning_fed.partition import ByAttribute, ByColumn

TARGETS = torch.tensor([1.0, 2.0, 9.0])  # of three clients, whose global model is 4


class Constant(pl.LightningModule):
    """Learns its client's target in one step."""

    def __init__(self):
        super().__init__()
        self.value = nn.Parameter(torch.zeros(()))

    def errors(self, batch):
        return self.value - (batch["y"] if isinstance(batch, dict) else batch)

    def training_step(self, batch, batch_idx):
        return self.errors(batch).square().mean()

    def validation_step(self, batch, batch_idx):
        self.log("error", self.errors(batch).abs().mean())

    test_step = validation_step

    def predict_step(self, batch, batch_idx):
        return self.value.item()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def sites(ids):
    parts = [*TARGETS[:, None]]
    return ClientLoaders(parts if ids is None else dict(zip(ids, parts)), batch_size=1)


def partitioned(ids):
    return DataLoader(FederatedDataset(TARGETS, {name: [place] for place, name in enumerate(ids)}))


def by_attribute(ids):
    return DataLoader(FederatedDataset(TARGETS, ByAttribute([*ids])(torch.zeros(3).long(), 3, 0)))


def rows(ids):
    return [{"site": name, "y": target} for name, target in zip(ids, TARGETS) for _ in range(2)]


def fit(kind, *data, module=Constant, **settings):
    trainer = silent_trainer(kind(num_clients=3), max_epochs=1)
    trainer.fit(module(), *data, **settings)
    return trainer


# ------------------------------------------------------------------------------------------------------ evaluation ids


@pytest.mark.parametrize(
    ("kind", "data", "training_ids", "ids"),
    [
        (fed.DittoStrategy, sites, "abc", "xyz"),
        (fed.DittoStrategy, by_attribute, [1, 2, 3], [11, 12, 13]),
        (fed.DittoStrategy, sites, [0, 1, 2], [1, 2, 3]),
        (fed.DittoStrategy, partitioned, ["s1", "s2", "s3"], ["s0", "s1", "s2"]),
        (partial(fed.DittoStrategy, evaluate="clients"), sites, "abc", "xyz"),
        (fed.LocalTrainingStrategy, partitioned, "abc", "xyz"),
        (fed.LocalTrainingStrategy, sites, "abc", ["a", "bos", "c"]),
    ],
)
def test_other_ids_for_the_same_clients_are_paired_by_position(kind, data, training_ids, ids):
    with pytest.warns(UserWarning, match="paired by position"):
        trainer = fit(kind, data(training_ids), data(ids))
    assert trainer.strategy.client_metrics()["error"] == dict.fromkeys(map(str, training_ids), 0)


def test_they_are_paired_after_a_resume_and_in_every_kind_of_evaluation(tmp_path):
    fit(fed.LocalTrainingStrategy, sites("abc")).save_checkpoint(path := tmp_path / "run.ckpt")
    resumed = silent_trainer(fed.LocalTrainingStrategy(num_clients=3), max_epochs=2)
    resumed.fit(Constant(), sites("abc"), sites("xyz"), ckpt_path=path)
    assert resumed.callback_metrics["error"] == 0
    later, module = silent_trainer(fed.LocalTrainingStrategy(num_clients=3)), Constant()
    for evaluate in later.validate, later.test:
        assert evaluate(module, sites("xyz"), ckpt_path=path, verbose=False)[0]["error"] == 0
    assert later.predict(module, sites("xyz"), ckpt_path=path) == TARGETS.tolist()


@pytest.mark.parametrize(("training_ids", "ids"), [(None, [1, 2, 3]), ([1, 2, 3], None)])
def test_ids_from_one_meet_a_list_in_order(training_ids, ids):
    assert fit(fed.DittoStrategy, sites(training_ids), sites(ids)).callback_metrics["error"] == 0


@pytest.mark.filterwarnings("error:.*paired by position")
def test_held_out_clients_remain():
    data = ClientDataModule(rows("abc"), rows("xyz"), client_column="site")
    more = ClientLoaders({"a": None, **dict(zip("xyz", TARGETS[:, None]))}, batch_size=1)
    for trainer in (
        fit(partial(fed.FedAvgStrategy, evaluate="both"), sites("abc"), sites("xyz")),
        fit(fed.DittoStrategy, sites("abc"), more),
        fit(fed.DittoStrategy, data),
    ):
        assert trainer.strategy.client_metrics()["error"] == pytest.approx({"x": 3, "y": 2, "z": 5})


def test_shifted_ids_that_stay_matched_get_a_warning():
    with pytest.warns(UserWarning, match="matched by id"):
        trainer = fit(partial(fed.FedAvgStrategy, evaluate="clients"), sites([0, 1, 2]), sites([1, 2, 3]))
    assert trainer.strategy.client_metrics()["error"] == {"1": 1, "2": 7, "3": 5}


def test_without_a_global_model_held_out_samples_replace_a_test_set_of_other_clients():
    data = ClientDataModule(
        rows("abc"), None, rows("ax"), num_clients=3, partitioner=ByColumn("site"), client_eval_split=0.5
    )
    trainer = fit(fed.LocalTrainingStrategy, data)
    with pytest.warns(UserWarning, match="tests on the clients' held-out samples"):
        trainer.test(trainer.lightning_module, data, verbose=False)
    assert trainer.strategy.client_metrics()["error"] == {"a": 0, "b": 0, "c": 0}


def test_a_hook_reads_the_validation_loader_that_was_split_by_id():
    class Reader(Constant):
        def on_validation_epoch_end(self):
            self.log("size", float(self.trainer.val_dataloaders.batch_size))

    assert fit(fed.FedAvgStrategy, sites("abc"), partitioned("abc"), module=Reader).callback_metrics["size"] == 1


def test_an_empty_validation_set_with_ids_is_skipped():
    empty = DataLoader(FederatedDataset(TARGETS[:0], {"a": [], "b": []}))
    assert "error" not in fit(fed.FedAvgStrategy, sites("abc"), empty).callback_metrics


# --------------------------------------------------------------------------------------------------------------- heads


class Network(pl.LightningModule):
    """Its last trainable linear layer is ``last``."""

    def __init__(self, output):
        super().__init__()
        torch.manual_seed(0)
        self.output, self.body = output, nn.Linear(2, 4)
        self.fc = nn.Conv1d(4, 2, 1) if output == "convolution" else nn.Linear(4, 2)
        self.last = nn.Linear(4, 2 if output == "two" else 4)
        self.fc.requires_grad_(output != "frozen")
        if output == "tied":
            self.body.weight = self.fc.weight = nn.Parameter(torch.eye(2))
            self.body.bias, self.last = None, nn.Linear(2, 2)

    def training_step(self, batch, batch_idx):
        h = self.body(batch[0]).tanh()
        if self.output == "two":
            return F.cross_entropy(self.fc(h), batch[1]) + F.cross_entropy(self.last(h), batch[1])
        h = self.last(h)
        return F.cross_entropy(self.fc(h[..., None])[..., 0] if self.output == "convolution" else self.fc(h), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


@pytest.mark.parametrize(
    ("kind", "output"),
    [
        *((kind, "two") for kind in (fed.FedPerStrategy, fed.FedRepStrategy, fed.HeteroFLStrategy, fed.FedP3Strategy)),
        *((kind, "frozen") for kind in (fed.FedProtoStrategy, fed.FedETFStrategy, fed.FedEMStrategy)),
        *((kind, "convolution") for kind in (fed.HeteroFLStrategy, fed.FedInsStrategy)),
        (fed.FedPEFTStrategy, "two"),
        (fed.FedPEFTStrategy, "tied"),
    ],
)
def test_the_last_linear_layer_is_the_head_if_the_search_finds_no_usable_one(kind, output):
    def weights(**head):
        data = DataLoader(TensorDataset(torch.linspace(-1, 1, 24).view(12, 2), torch.arange(12) % 2), 4)
        return fit(partial(kind, **head), data, module=partial(Network, output)).lightning_module.state_dict()

    with pytest.warns(UserWarning, match="so 'last', the last linear layer that was created, is taken as the head"):
        found = weights()
    named = {"trains": ["biases", "last"]} if kind is fed.FedPEFTStrategy else {"head": "last"}
    torch.testing.assert_close(found, weights(**named), rtol=0, atol=0)


# ----------------------------------------------------------------------------------------------------- the user's names


def test_a_module_and_a_strategy_may_have_their_own_client_id():
    class Named(Constant):
        def training_step(self, batch, batch_idx):
            self.client_id = self.trainer.strategy.client_id = 7
            return super().training_step(batch, batch_idx)

    trainer = fit(fed.FedAvgStrategy, sites("abc"), module=Named)
    assert trainer.strategy.client_id == trainer.lightning_module.client_id == 7


@pytest.mark.parametrize("name", ["client_id", "client_means", "client_metrics"])
def test_a_strategy_may_declare_state_under_a_later_name(name):
    strategy = fit(type("Own", (fed.FedAvgStrategy,), {"own": (name,)}), sites("abc")).strategy
    assert getattr(strategy, name).shape == (3, 1)


def test_a_data_modules_test_dataset_is_not_computed_in_a_fit():
    class Data(pl.LightningDataModule):
        test_dataset = property(lambda self: {}["test"])

        def train_dataloader(self):
            return sites("abc")

    assert fit(fed.FedAvgStrategy, Data()).lightning_module.value == 4


def test_a_data_module_may_have_its_own_client_column():
    data = ClientDataModule(rows("abc"), rows("abc"), num_clients=3)
    data.client_column = "site"
    assert data.val_dataloader().dataset is data.datasets.val


def test_a_hook_may_create_its_own_process_group():
    class Grouped(Constant):
        def setup(self, stage):
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

    try:
        assert fit(fed.FedAvgStrategy, sites("abc"), module=Grouped).lightning_module.value == 4
        assert dist.get_backend() == "gloo"
    finally:
        dist.destroy_process_group()
