"""One model of several: the methods against numbers worked out by hand, and the models of real federations."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import peft
import pytest
import torch
import yaml
from documentation import ROOT, example, execute
from federations import Classifier, clients, loaders, samples, silent_trainer
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import lightning_fed
from lightning_fed import FedAvgStrategy, GossipStrategy
from lightning_fed.cli import main
from lightning_fed.data import DigitsDataModule
from lightning_fed.merging import (
    Judge,
    average,
    diwa,
    draw_models,
    ensemble_weights,
    greedy_soup,
    learned_soup,
    merge_adapters,
    rewarded_soups,
    similarity,
    uniform_soup,
)
from lightning_fed.modules import ImageClassifier


def points(*places: Any) -> list[dict[str, Tensor]]:
    """Models of one parameter, ``theta``."""
    return [{"theta": torch.tensor(place, dtype=torch.float64)} for place in places]


class Point(pl.LightningModule):
    """Its loss is the squared distance from theta to a target."""

    def __init__(self) -> None:
        super().__init__()
        self.theta = nn.Parameter(torch.zeros(2, dtype=torch.float64))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return (self.theta - batch[0]).square().sum(dim=1).mean()

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self.log("distance", self.training_step(batch, batch_idx))


def data_of(train: Any, val: Any) -> pl.LightningDataModule:
    return pl.LightningDataModule.from_datasets(train, val, batch_size=20)


def judge_of_point() -> Judge:
    target = TensorDataset(torch.tensor([[1.0, 1.2]], dtype=torch.float64))
    return Judge(Point(), data_of(target, target), "distance", "min")


# ------------------------------------------------------------------------------------------------------------- methods


def test_the_greedy_soup_takes_only_what_makes_it_better() -> None:
    models = points(0.7, 1.5, 0.2, 1.05)

    def accuracy(model: Any) -> float:
        return 1 - float(model["theta"] - 1) ** 2

    assert greedy_soup(models, accuracy) == {3: 1.0}
    assert accuracy(average(models, {3: 1.0})) == pytest.approx(0.9975)
    assert accuracy(average(models, uniform_soup(models))) == pytest.approx(0.98109375)
    assert greedy_soup(points(0.7, 1.5, 0.2), accuracy) == {0: 0.5, 1: 0.5}


def test_a_model_without_a_score_is_in_no_soup() -> None:
    models = points(np.nan, 1.0, 1.2)
    assert greedy_soup(models, lambda model: -abs(float(model["theta"]) - 1.1)) == {1: 0.5, 2: 0.5}


def test_diwa_also_takes_what_makes_no_difference() -> None:
    models = points(0.0, 0.0, 3.0)
    assert greedy_soup(models, lambda model: -float(model["theta"])) == {0: 1.0}
    assert diwa(models, lambda model: -float(model["theta"])) == {0: 0.5, 1: 0.5}


def test_rewarded_soups_are_better_than_the_line_between_their_rewards() -> None:
    one, other = points(1.0, -1.0)
    front = rewarded_soups(one, other, lambda m: [-(float(m["theta"] - 1) ** 2), -(float(m["theta"] + 1) ** 2)], num=5)
    assert [share for share, _ in front] == [0, 0.25, 0.5, 0.75, 1]
    assert front[2][1] == [-1, -1] and front[3][1] == [-2.25, -0.25]


def test_the_learned_soup_is_the_nearest_point_of_the_hull() -> None:
    models, judge = points([2.0, 0.0], [0.0, 2.0], [0.0, 0.0], [5.0, -5.0]), judge_of_point()
    soup = average(models, learned_soup(models, judge))
    torch.testing.assert_close(soup["theta"], torch.tensor([0.9, 1.1], dtype=torch.float64), rtol=0, atol=1e-3)
    assert judge(soup) == pytest.approx(-0.02, abs=1e-5)


def test_a_loss_that_draws_noise_is_one_function_of_the_weights() -> None:
    def loss(module: pl.LightningModule, batch: list[Tensor]) -> Tensor:
        return (module.theta - batch[0] + torch.randn(2)).square().sum(dim=1).mean()  # type: ignore[operator]

    models, judge, found = points([2.0, 0.0], [0.0, 2.0], [0.0, 0.0]), judge_of_point(), []
    for seed in range(3):
        torch.manual_seed(seed)
        found.append(learned_soup(models, judge, loss))
    assert found[0] == found[1] == found[2]


def test_the_weights_of_an_ensemble_are_those_of_least_squares() -> None:
    predictions = np.array([[1, 2, 0], [2, 2, 1], [4, 3, 5]]).T
    weights = ensemble_weights(predictions, [1.2, 1.9, 3.6])
    np.testing.assert_allclose([*weights.values()], [0.5, 0.4, 0.1], atol=1e-6)
    with pytest.raises(ValueError, match=r"shape \(3,\), but targets have \(2,\)"):
        ensemble_weights(predictions, [1.2, 1.9])


def adapted(rank: int, seed: int) -> nn.ModuleDict:
    """The same layers each time, with an adapter of scale 2 and random factors."""
    torch.manual_seed(0)
    layers = nn.ModuleDict({"linear": nn.Linear(6, 5), "conv": nn.Conv2d(2, 3, 3), "embedding": nn.Embedding(7, 4)})
    config = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=[*layers])
    network = peft.inject_adapter_in_model(config, layers)
    torch.manual_seed(seed)
    for name, parameter in network.named_parameters():
        if "lora_" in name:
            nn.init.normal_(parameter)
    return network


IMAGES = torch.randn(2, 8, 5, 5, generator=torch.Generator().manual_seed(0))


class Experts(nn.Module):
    """Three linear layers in one parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3, 5, 4))


@pytest.mark.parametrize(
    ("layer", "target", "change_of"),
    [
        (
            nn.Conv2d(8, 4, 3, groups=2),
            {"target_modules": ["layer"]},
            lambda layer: layer(IMAGES) - layer.base_layer(IMAGES),
        ),
        (
            Experts(),
            {"target_modules": [], "target_parameters": ["layer.weight"]},
            lambda layer: layer.get_delta_weight("default"),
        ),
    ],
    ids=["groups", "experts"],
)
def test_factors_of_several_matrices_are_put_side_by_side_in_each(
    layer: nn.Module, target: dict[str, Any], change_of: Any
) -> None:
    def adapted_by(rank: int, seed: int) -> Any:
        config = peft.LoraConfig(r=rank, lora_alpha=rank, **target)
        network = peft.inject_adapter_in_model(config, nn.ModuleDict({"layer": copy.deepcopy(layer)}))
        torch.manual_seed(seed)
        for name, parameter in network.named_parameters():
            if "lora_" in name:
                nn.init.normal_(parameter)
        return network

    one, other, both = adapted_by(2, 1), adapted_by(4, 2), adapted_by(6, 3)
    both.load_state_dict(merge_adapters([one.state_dict(), other.state_dict()], {0: 0.3, 1: 0.7}))
    changes = [change_of(network["layer"]) for network in (one, other, both)]
    torch.testing.assert_close(changes[2], 0.3 * changes[0] + 0.7 * changes[1], rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("ranks", [(2, 2), (1, 3)])
def test_a_merged_adapter_is_the_sum_of_the_products(ranks: tuple[int, int]) -> None:
    one, other, both = adapted(ranks[0], seed=1), adapted(ranks[1], seed=2), adapted(sum(ranks), seed=3)
    both.load_state_dict(merge_adapters([one.state_dict(), other.state_dict()], {0: 0.3, 1: 0.7}))
    for name, layer in both.items():
        parts = [0.3 * one[name].get_delta_weight("default"), 0.7 * other[name].get_delta_weight("default")]
        torch.testing.assert_close(layer.get_delta_weight("default"), sum(parts))
        assert torch.equal(layer.base_layer.weight, one[name].base_layer.weight)


# ------------------------------------------------------------------------------------------------ models of federations


@pytest.fixture(scope="module")
def place(tmp_path_factory: Any) -> Path:
    """A folder with ``alone.ckpt``, of four clients that never communicated, and ``config.yaml``, of a judge."""
    place = tmp_path_factory.mktemp("trained")
    strategy = FedAvgStrategy(num_clients=4, own_parameters="*", evaluate="clients")
    trainer = silent_trainer(strategy, max_epochs=2)
    pl.seed_everything(0)
    trainer.fit(ImageClassifier("mlp", lr=0.1), DigitsDataModule(num_clients=4))
    trainer.save_checkpoint(place / "alone.ckpt")
    config = {
        "ckpt_path": None,  # as in the config.yaml that a run saves
        "trainer": {"accelerator": "cpu", "devices": 1, "logger": False},
        "model": {"class_path": "ImageClassifier", "init_args": {"model": "mlp"}},
        "data": {"class_path": "DigitsDataModule", "init_args": {"num_clients": 4}},
    }
    place.joinpath("config.yaml").write_text(yaml.safe_dump(config))
    return place


def test_the_uniform_soup_of_gossiping_clients_is_their_consensus_model(tmp_path: Path) -> None:
    module = Classifier()
    trainer = silent_trainer(GossipStrategy(num_clients=4, topology="ring"), max_epochs=2)
    trainer.fit(module, *loaders(clients(4)))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    models = lightning_fed.client_models(tmp_path / "last.ckpt")
    torch.testing.assert_close(average(models), dict(module.state_dict()), rtol=1e-6, atol=1e-7)
    assert not torch.equal(models[0]["net.0.weight"], models[2]["net.0.weight"])


def test_a_soup_of_clients_is_at_least_as_good_as_the_best_of_them(place: Path) -> None:
    models = lightning_fed.client_models(place / "alone.ckpt")
    judge = Judge(ImageClassifier("mlp"), DigitsDataModule(num_clients=4))
    best = max(map(judge, models.values()))
    greedy, learned = greedy_soup(models, judge), learned_soup(models, judge)
    assert judge(average(models, greedy)) >= best
    assert sum(learned.values()) == pytest.approx(1) and min(learned.values()) >= 0
    of_loss = Judge(judge.module, judge.data, "val/loss", "min")
    assert of_loss(average(models, learned)) > max(of_loss(average(models)), *map(of_loss, models.values()))


def test_averaged_batch_normalization_statistics_cause_a_warning(recwarn) -> None:
    models = [Classifier().state_dict() for _ in range(2)]
    average(models, {0: 1.0, 1: 0.0})
    average([Classifier(norm=False).state_dict()] * 2)
    assert not recwarn
    with pytest.warns(UserWarning, match="update_bn"):
        average(models)


def test_batch_normalization_gets_the_statistics_of_the_merged_model() -> None:
    train, val = samples(60), samples(37, seed=1)
    judge = Judge(Classifier(), data_of(train, val))
    state = Classifier().state_dict()
    judge(state)
    hidden = nn.functional.linear(train.tensors[0], state["net.0.weight"], state["net.0.bias"])
    torch.testing.assert_close(judge.module.net[1].running_mean, hidden.mean(dim=0))
    first = judge.module.net[1].running_var.clone()
    judge(state)
    assert torch.equal(judge.module.net[1].running_var, first)


@pytest.mark.integration
def test_the_picture_shows_the_mean_and_the_models_at_their_values(place: Path) -> None:
    models = lightning_fed.client_models(place / "alone.ckpt")
    judge = Judge(ImageClassifier("mlp"), DigitsDataModule(num_clients=4), "val/loss", "min")
    paths, plane, _ = draw_models(models, judge).axes
    for line, model in zip(paths.lines, models.values()):
        values = line.get_ydata()
        assert values[0] == pytest.approx(judge.measure(average(models)), rel=1e-4)
        assert values[-1] == pytest.approx(judge.measure(model), rel=1e-4)
    distances = np.hypot(*plane.lines[0].get_data())
    assert len(distances) == 4 and distances.min() > 0
    with pytest.raises(ValueError, match="2 models do not span a plane"):
        draw_models([models[0], models[1]], judge)


# ---------------------------------------------------------------------------------------------------- the command, docs


def run(*arguments: Any) -> int:
    with pytest.raises(SystemExit) as ended:
        main(["merge", *map(str, arguments)])
    return ended.value.code  # type: ignore[return-value]


@pytest.mark.integration
def test_the_command_writes_a_checkpoint_like_any_other(place: Path, tmp_path: Path, capsys: Any) -> None:
    out = tmp_path / "new" / "soup.ckpt"
    assert run("--checkpoints", place / "alone.ckpt", "--out", out) == 0
    assert capsys.readouterr().out == "".join(f"0.2500       client {i}\n" for i in range(4)) + f"checkpoint:  {out}\n"
    soup = ImageClassifier.load_from_checkpoint(out, weights_only=True).state_dict()
    torch.testing.assert_close(dict(soup), average(lightning_fed.client_models(place / "alone.ckpt")))

    # Ordinary checkpoints are merged by the same command, and this one is ordinary.
    both = "--checkpoints", out, place / "alone.ckpt", "--out", tmp_path / "both.ckpt"
    assert run(*both, "--method", "greedy", "--config", place / "config.yaml") == 0
    printed = capsys.readouterr().out
    assert str(out) in printed and "val/acc:" in printed
    data = DigitsDataModule(num_clients=4)
    module = ImageClassifier.load_from_checkpoint(tmp_path / "both.ckpt")
    (metrics,) = silent_trainer("auto").validate(module, data, verbose=False)
    assert f"{metrics['val/acc']:.4f}" in printed


JUDGED = ["--out", "soup.ckpt", "--config", "config.yaml"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--checkpoints", "alone.ckpt", "--out", "soup.ckpt", "--method", "greedy"], "add --config"),
        (["--checkpoints", "alone.ckpt", "--out", "soup.ckpt", "--picture", "a.png"], "add --config"),
        (["--checkpoints", "alone.ckpt", "--out", "soup"], "must end in .ckpt"),
        (["--checkpoints", "none.ckpt", "--out", "soup.ckpt"], "there is no such checkpoint"),
        (["--checkpoints", "alone.ckpt", "--out", "./alone.ckpt"], "which would be lost"),
        (["--checkpoints", "alone.ckpt", "--out", "folder.ckpt"], "is a folder"),
        (["--checkpoints", *["alone.ckpt"] * 2, *JUDGED, "--picture", "a.png"], "at least three models"),
        (["--checkpoints", "alone.ckpt", *JUDGED, "--picture", "a.jpg"], "must end in .png"),
    ],
)
def test_the_command_says_what_is_missing(
    arguments: list[str], words: str, place: Path, monkeypatch: Any, capsys: Any
) -> None:
    monkeypatch.chdir(place)
    place.joinpath("folder.ckpt").mkdir(exist_ok=True)
    assert run(*arguments) == 2
    assert words in capsys.readouterr().err
    assert not Path("soup.ckpt").exists()


@pytest.mark.integration
def test_the_example_of_the_page_runs(place: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(place)
    page = ROOT / "docs/guides/merging.md"
    given = {"module": ImageClassifier("mlp"), "data": DigitsDataModule(num_clients=4)}
    names = execute(page, example(page, "merging"), **given)
    assert sum(names["weights"].values()) == pytest.approx(1)


class Tied(Classifier):
    """Two layers with one weight, and a mask."""

    def __init__(self) -> None:
        super().__init__()
        self.one, self.other = nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)
        self.other.weight = self.one.weight
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(4))
        self.register_buffer("places", torch.arange(4.0), persistent=False)
        self.register_buffer("same_places", self.places, persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.other(self.one(super().forward(x)))
        return hidden + hidden @ self.mask.exp() + self.places


def test_tied_weights_of_a_client_are_its_own_under_both_names(tmp_path: Path) -> None:
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, own_parameters="*", evaluate="clients"), max_epochs=1)
    trainer.fit(Tied(), *loaders(clients(2)))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    models = lightning_fed.client_models(tmp_path / "last.ckpt")
    module = Tied()
    for model in models.values():
        module.load_state_dict(model)
        assert torch.equal(module.one.weight, model["one.weight"])
    assert not torch.equal(models[0]["other.weight"], models[1]["other.weight"])
    assert uniform_soup(models) == {0: 0.5, 1: 0.5}


def test_masks_and_extra_states_are_those_of_the_first_model() -> None:
    mask = nn.Transformer.generate_square_subsequent_mask(3)
    models: Any = [{"w": value * torch.eye(2), "mask": mask, "_extra_state": {"scale": value}} for value in (1.0, 2.0)]
    assert uniform_soup(models) == {0: 0.5, 1: 0.5}
    assert [float(found) for _, found in rewarded_soups(*models, lambda model: model["w"][0, 0], 3)] == [1.0, 1.5, 2.0]
    merged: Any = average(models, {0: 2.0, 1: -1.0})
    assert torch.equal(merged["mask"], mask) and merged["_extra_state"] == {"scale": 1.0}


# ----------------------------------------------------------------------------------------------------------- bad input


def test_models_of_two_starts_are_refused() -> None:
    models = [ImageClassifier("mlp").state_dict() for _ in range(2)]
    nearby = {name: value + 0.01 for name, value in models[0].items()}
    assert abs(similarity(*models)) < 0.1 and similarity(models[0], nearby) > 0.9
    assert uniform_soup([models[0], nearby]) == {0: 0.5, 1: 0.5}
    for method in (uniform_soup, lambda each: diwa(each, lambda model: 0.0)):
        with pytest.raises(ValueError, match="models 0 and 1 do not share an initialization"):
            method(models)


@pytest.mark.parametrize(
    ("models", "weights", "words"),
    [
        ([], None, "there are no models to merge"),
        ([{"a": torch.zeros(2)}, {"a": torch.zeros(3)}], None, r"'a' is of shape \(2,\) in one model and of shape \(3"),
        ([{"a": torch.zeros(2)}, {"b": torch.zeros(2)}], None, "'a' is of shape .* and missing in another"),
        (points(1.0, 2.0), {0: 0.5, 2: 0.5}, r"weights=.* must be keyed by names of the models \[0, 1\]"),
        ([{"lora_A.weight": torch.zeros(2, 2)}], None, "by merge_adapters"),
    ],
)
def test_what_cannot_be_averaged_is_named(models: Any, weights: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        average(models, weights)


def test_adapters_that_are_no_plain_lora_are_refused() -> None:
    with pytest.raises(ValueError, match="no adapters"):
        merge_adapters(points(1.0, 2.0))
    with pytest.raises(ValueError, match=r"'x\.lora_magnitude_vector' is not a plain LoRA factor"):
        merge_adapters([{"x.lora_magnitude_vector": torch.ones(2)}])


def test_a_judge_says_that_it_has_validated_training_data() -> None:
    class Counting(Point):
        def __init__(self) -> None:
            super().__init__()
            self.norm = nn.BatchNorm1d(2, dtype=torch.float64)

    pairs = TensorDataset(torch.zeros(3, 2, dtype=torch.float64))
    judge = Judge(Counting(), data_of(TensorDataset(torch.zeros(3, 5, dtype=torch.float64)), pairs), "distance", "min")
    with pytest.raises(ValueError, match=r"validation_step on the training data, and that failed \(RuntimeError"):
        judge(Counting().state_dict())


def test_a_judge_names_the_metrics_that_there_are() -> None:
    judge = judge_of_point()
    judge.metric = "val/acc"
    with pytest.raises(ValueError, match=r"metric='val/acc' is not logged in validation, but \['distance'\] are"):
        judge(points([0.0, 0.0])[0])


def test_models_may_have_sparse_buffers() -> None:
    models = [{"graph": (scale * torch.eye(3)).to_sparse()} for scale in (1, 3)]
    assert torch.equal(average(models, uniform_soup(models))["graph"].to_dense(), 2 * torch.eye(3))


@pytest.mark.parametrize("second", [1.0, -1.0])
def test_adding_adapters_keeps_their_base(second):
    model = {f"layer.{name}.weight": torch.eye(2) for name in ("base_layer", "lora_A.default", "lora_B.default")}
    assert torch.equal(merge_adapters([model, model], {0: 1.0, 1: second})["layer.base_layer.weight"], torch.eye(2))
