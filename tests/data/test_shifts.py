"""Domain and concept shift: the counts of the split, and what clients see in training and evaluation."""

import numpy as np
import pytest
import torch
from documentation import ROOT, example
from torch.utils.data import TensorDataset

from lightning_fed.cli import FederatedCLI
from lightning_fed.data import ClientDataModule, ConceptShift, DigitsDataModule, RotatedDomains, Splits
from lightning_fed.partition import ByColumn, ByDomain, Dirichlet, label_counts


@pytest.mark.parametrize(
    ("sizes", "mixing", "expected"),
    [
        ((60, 30, 10), 0, [(30, 0, 0), (30, 0, 0), (0, 30, 0), (0, 0, 10)]),
        ((60, 30, 10), 0.5, [(22.5, 3.75, 1.25), (22.5, 3.75, 1.25), (7.5, 18.75, 1.25), (7.5, 3.75, 6.25)]),
        ((60, 30, 10), 1, [(15, 7.5, 2.5)] * 4),
        ((60, 30, 10, 50), 0, [(60, 0, 10, 0), (0, 30, 0, 50)]),
        ((4, 7), 0, [(4, 0), (0, 3.5), (0, 3.5)]),
    ],
)
def test_domain_counts(sizes, mixing, expected):
    domains = np.random.default_rng(0).permutation(np.arange(len(sizes)).repeat(sizes))
    shards = ByDomain(domains, mixing=mixing)(0 * domains, len(expected), 0)
    assert np.abs(label_counts(shards, domains, len(sizes)) - expected).max() < 1
    assert sorted(np.concatenate(shards)) == [*range(sum(sizes))]


def test_domains_from_a_file_a_column_or_the_labels(tmp_path):
    cities = ["Bern", "Ulm", "Ulm"] * 4
    (tmp_path / "train.csv").write_text("\n".join(["city", *cities]))
    samples = [{"city": city, "label": int(city == "Ulm")} for city in cities]
    for partitioner in (ByDomain(tmp_path / "train.csv", column="city"), ByDomain(column="city"), ByDomain()):
        data = ClientDataModule(samples, num_clients=3, partitioner=partitioner)
        assert data.label_counts.tolist() == [[4, 0], [0, 4], [0, 4]]


def test_concepts_change_training_and_held_out_labels_of_the_same_partition():
    plain = DigitsDataModule(7, Dirichlet(0.5), client_eval_split=0.25).train_dataset
    data = DigitsDataModule(7, ConceptShift(Dirichlet(0.5)), client_eval_split=0.25)
    shifted, concepts = data.train_dataset, [lambda y: y, lambda y: 9 - y, lambda y: (y + 1) % 10]
    for client in range(7):
        train, held_out = shifted.client_indices[client], shifted.client_eval_indices[client]
        assert np.array_equal(train, plain.client_indices[client]) and len(held_out)
        for index in (*train, *held_out):
            assert shifted[index][1] == shifted.labels[index] == concepts[client % 3](plain[index][1])
        assert np.array_equal(data.label_counts[client], np.bincount([shifted[i][1] for i in train], minlength=10))


def test_unaugmented_samples_are_shifted_too():
    class Augmented(ClientDataModule):
        def splits(self):
            train, plain = ([{"x": x, "site": i // 6, "y": i % 3} for i in range(12)] for x in (-1, -2))
            return Splits(train, train_for_evaluation=plain)

    shift = ConceptShift(ByColumn("site"), concepts=["identity", [2, 0, 1]])
    dataset = Augmented(num_clients=2, partitioner=shift, labels="y", client_eval_split=0.5).train_dataset
    assert [dataset[i]["y"] for i in range(12)] == [0, 1, 2] * 2 + [2, 0, 1] * 2
    assert {dataset[i]["x"] for i in dataset.client_eval_indices[1]} == {-2}


def test_shares_of_concepts():
    assert np.bincount(ConceptShift(shares=[0.4, 0.3, 0.3]).groups(20)).tolist() == [8, 6, 6]
    with pytest.raises(ValueError, match="leaves concept 2 without a client"):
        ConceptShift().groups(2)


def test_rotations_follow_the_domains_and_combine_with_concepts():
    images, labels = torch.rand(24, 1, 4, 4), torch.arange(24) % 3
    shift = ConceptShift(RotatedDomains(), concepts=["next"])
    data = ClientDataModule(TensorDataset(images, labels), num_clients=4, partitioner=shift, client_eval_split=0.5)
    dataset = data.train_dataset
    for client in range(4):
        for index in (*dataset.client_indices[client], *dataset.client_eval_indices[client]):
            assert torch.equal(dataset[index][0], images[index].rot90(client, (1, 2)))
            assert dataset[index][1] == (labels[index] + 1) % 3


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_the_documented_config_trains(in_tmp_path):
    (in_tmp_path / "data.yaml").write_text(example(ROOT / "docs/guides/data.md", "shift", "yaml")[0])
    configs = ["--config", str(ROOT / "configs/personalized/fedper.yaml"), "--config", "data.yaml"]
    short = "--trainer.max_epochs 1 --trainer.strategy.num_clients 12 --trainer.callbacks [] --trainer.accelerator cpu"
    cli = FederatedCLI(["fit", *configs, *short.split()])
    assert isinstance(cli.datamodule.partitioner.partitioner, ByDomain) and cli.trainer.callback_metrics["val/acc"] > 0


@pytest.mark.parametrize("kind", [np.uint8, float, torch.tensor])
def test_concepts_keep_the_type_of_labels(kind):
    samples = [(torch.zeros(2), kind(y)) for y in (0, 1)]
    data = ClientDataModule(samples, num_clients=1, partitioner=ConceptShift(concepts=["reverse"]))
    assert [repr(data.train_dataset[index][1]) for index in (0, 1)] == [repr(kind(1)), repr(kind(0))]


@pytest.mark.parametrize("shape", [(8, 8), (1, 8, 8)])
@pytest.mark.parametrize("angle", [90, 30])
@pytest.mark.parametrize("dtype", [torch.int64, torch.uint8])
def test_masks_turn_with_their_images(shape, angle, dtype):
    mask = 7 * torch.ones(8, 8).triu().to(dtype)
    samples = [(mask[None].float(), mask.view(shape), torch.eye(2))]
    image, turned, other = ClientDataModule(samples, num_clients=1, partitioner=RotatedDomains([angle])).train_dataset[
        0
    ]
    assert turned.shape == shape and turned.unique().tolist() == [0, 7]
    assert (image - turned).abs().max() < 6 and other.equal(torch.eye(2))


def test_an_8_bit_gray_image_is_interpolated_beside_a_float_mask():
    image = 200 * torch.ones(1, 8, 8, dtype=torch.uint8).triu()
    data = ClientDataModule([(image, image / 200)], num_clients=1, partitioner=RotatedDomains([30]))
    assert len(data.train_dataset[0][0].unique()) > 2
