"""Looking at features in the middle of a fit without leaving a trace: which samples, which layers, no change.

Shapes: B = samples of a batch, C = classes, d = numbers of a feature.
"""

from __future__ import annotations

import copy
import difflib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed._lightning import DistributedSamplerWrapper, LightningModule, Trainer
from lightning_fed.callbacks.geometry.step_inputs import warn_of_hidden_head, warn_of_prepared_inputs
from lightning_fed.class_labels import LABEL_KEYS, class_indices, is_one_per_sample, per_class
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.plan.sources.client_sources import HostedMinibatches, PlanLoader
from lightning_fed.federation.plan.sources.loaders import length_of, rebatched
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.layer_trace import LayerTrace
from lightning_fed.second_pass import isolated, restored_modes, transferred

DEFAULT_BATCH_SIZE = 128
Pool = Callable[[Any], Tensor]
SplitBatch = Callable[[Any], tuple[Any, Tensor]]


# ------------------------------------------------------------------------------------------------------- which samples


class Samples(NamedTuple):
    """What one rank looks at.

    Attributes:
        batches: of this rank.
        are_shared: the ranks have different samples, so that sums over ranks count each sample once.
        limit: look at so many batches; None for all.
    """

    batches: Iterable[Any]
    are_shared: bool
    limit: int | None
    indices: Any = None  # of all ranks, if the loader reads only a part of its dataset


def check_not_private(trainer: Trainer, data: str) -> None:
    """Raise a ValueError if a monitor must not read this data."""
    if data == "train" and getattr(trainer.strategy, "sample_privacy", None) is not None:
        raise ValueError("A monitor would log statistics of the training data, past sample_privacy. Set data='val'.")


def samples_of(trainer: Trainer, data: str, batch_size: int | None = None, max_batches: int | None = None) -> Samples:
    """Every sample of the training or the (first) validation set once, in a fixed order; each rank has its part.

    The loader's own order and the samples with which ``DistributedSampler`` fills up are left aside. Of federated
    training data: what belongs to a client, without what clients hold out.

    Args:
        trainer: in a fit.
        data: ``"train"`` or ``"val"``.
        batch_size: by default the loader's.
        max_batches: of each rank, of samples spread evenly over the data set, since many are sorted by class; None for
            all. Of an iterable data set the first ones, and of clients' own loaders the first ones of each.

    Raises:
        ValueError: if there is no such loader, or several training loaders.
    """
    check_not_private(trainer, data)
    loader = training_loader(trainer) if data == "train" else validation_loader(trainer)
    if isinstance(loader, PlanLoader):
        return Samples(loader.hosted_minibatches(max_batches, batch_size), True, max_batches)
    if isinstance(loader, HostedLoaders) and (max_batches or batch_size):
        loader = first_of_each(loader, batch_size, max_batches)
    if isinstance(loader, Iterator) and hasattr(loader, "__len__"):  # it restarts itself, and training is reading it
        with suppress(TypeError):
            loader = copy.copy(loader)
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return Samples(loader, True, max_batches)  # an order of its own, which its author divides among ranks
    dataset: Any = loader.dataset
    collate, size = loader.collate_fn, loader.batch_size
    indices = getattr(own_sampler(loader), "indices", None)  # of a SubsetRandomSampler
    if isinstance(dataset, JointDataset):
        strategy = federation_in(trainer)
        assert strategy is not None
        indices = np.unique(np.concatenate(strategy.shards))
        collate, size = dataset.collate_of_user, strategy.sampler.work.batch_size
        dataset = dataset.data_of_user
    if size is None and loader.batch_sampler is not None:
        size = DEFAULT_BATCH_SIZE
    if size is not None:  # otherwise the data set itself comes in batches
        size = batch_size or size
    numbers = np.asarray(range(len(dataset)) if indices is None else indices)
    strategy = federation_in(trainer)
    ranks: Any = trainer if strategy is None else strategy.federation.ranks.site
    shared = len(numbers) >= ranks.world_size
    if shared:
        numbers = numbers[ranks.global_rank :: ranks.world_size]
    limit = len(numbers) if max_batches is None else max_batches * (size or 1)
    if limit < len(numbers):
        numbers = numbers[np.linspace(0, len(numbers), limit, endpoint=False).astype(int)]
    loading = {**loading_of(loader), "persistent_workers": False}
    own: Any = DataLoader(dataset, batch_size=size, sampler=numbers.tolist(), collate_fn=collate, **loading)
    return Samples(own, shared, max_batches, indices)


def first_of_each(hosted: HostedLoaders, batch_size: int | None, limit: int | None) -> HostedMinibatches:
    loaders = {client: rebatched(each, batch_size) for client, each in hosted.loaders.items()}

    def read(client: int) -> Any:
        return hosted.minibatches_of(client) if loaders[client] is hosted.loaders[client] else loaders[client]

    return HostedMinibatches(read, {client: length_of(each) for client, each in loaders.items()}, limit)


def training_loader(trainer: Trainer) -> Any:
    """The fit's training loader."""
    combined = trainer.fit_loop._combined_loader
    loaders = [] if combined is None else combined.flattened
    if len(loaders) != 1:
        raise ValueError(f"data='train' needs one training loader, but there are {len(loaders)}: use data='val'.")
    return loaders[0]


def validation_loader(trainer: Trainer) -> Any:
    """The first of the fit's validation loaders."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    if loop._data_source.is_defined():
        stage, trainer.validating = trainer.state.stage, True  # the strategy tells loaders apart by the stage
        try:
            loop.setup_data()  # Lightning has not called it yet if validation is due in a later epoch only
        finally:
            trainer.state.stage = stage
    loaders = [] if loop._combined_loader is None else loop._combined_loader.flattened
    if not loaders:
        raise ValueError("data='val' needs a validation loader, but there is none: pass one to `fit`, or data='train'.")
    return loaders[0]


def own_sampler(loader: DataLoader[Any]) -> Any:
    """The user's sampler, also where Lightning has wrapped it to divide its samples among ranks."""
    sampler = loader.sampler
    if isinstance(sampler, DistributedSamplerWrapper):
        return getattr(sampler.dataset, "_sampler", sampler)
    return sampler


def federation_in(trainer: Trainer) -> FederatedStrategy | None:
    """The Trainer's strategy if it is a federated one."""
    return trainer.strategy if isinstance(trainer.strategy, FederatedStrategy) else None


def is_elastic(trainer: Trainer) -> bool:
    """Whether ranks may die and share their data, so that the leader measures alone and waits for nobody."""
    strategy = federation_in(trainer)
    return strategy is not None and strategy.is_elastic and not strategy.federation.ranks.are_sites


def is_due(trainer: Trainer, every_n_epochs: int) -> bool:
    """Whether to measure at this epoch's end: after every so many, and after the last one."""
    done = trainer.current_epoch + 1
    return done % every_n_epochs == 0 or done == trainer.max_epochs


# ---------------------------------------------------------------------------------------------------------- no change


@contextmanager
def undisturbed(trainer: Trainer, module: LightningModule) -> Iterator[None]:
    """The module in evaluation mode without gradients, in a federation as the consensus model; a collective call.

    Afterwards everything is as before: training flags, buffers, metrics, the global random generators, and the client
    that the module was. ``self.log`` does nothing within.
    """
    with restored_modes(module), as_consensus(trainer), isolated(module, attributes=False), torch.no_grad():
        module.eval()
        yield


@contextmanager
def as_consensus(trainer: Trainer) -> Iterator[None]:
    """In a federation, the module is the consensus model; afterwards again the client that it was."""
    strategy = federation_in(trainer)
    if strategy is None:
        yield
        return
    bound = strategy.bank.bound
    strategy.refresh_consensus()
    try:
        yield
    finally:
        if bound is not None:
            strategy.bank.bind_client(bound)


# ------------------------------------------------------------------------------------------------------- which layers


class Seen(NamedTuple):
    """One batch, as the layers that are looked at have seen it.

    Attributes:
        features: of each layer, ``[B, d]``; under ``""`` those that the classifier is measured with.
        logits: of the classifier, ``[B, C]``.
        labels: integer ``[B]``.
    """

    features: dict[str, Tensor]
    logits: Tensor
    labels: Tensor


class FeatureTap:
    """Reads layers by forward hooks, which exist only while :meth:`batches` runs.

    Args:
        module: the user's module.
        head: name of the classifier; None: the layer with a weight matrix whose output the module returns.
        layer: name of the layer whose output is the feature; None: the input of the head.
        layers: names of further layers.
        split_batch: from a batch to ``(inputs, labels)``; None: its first two elements.
        pool: from a layer's output to ``[B, d]``; None: a mean over the positions of feature maps ``[B, d, H, W]``.

    Raises:
        ValueError: if no layer has one of the names.
    """

    def __init__(
        self,
        module: LightningModule,
        head: str | None,
        layer: str | None,
        layers: Iterable[str],
        split_batch: SplitBatch | None,
        pool: Pool | None,
    ) -> None:
        self.module = module
        self.head = None if head is None else layer_named(module, head, "head")
        self.layers = {name: layer_named(module, name, "layers") for name in layers}
        if layer is not None:
            self.layers[""] = layer_named(module, layer, "layer")
        self.layer = layer
        self.split_batch = split_batch or first_two
        self._assumes_inputs = self.split_batch in (first_two, without_labels)  # until that is checked
        self.pool = pool

    def batches(self, trainer: Trainer, samples: Samples) -> Generator[Seen]:
        """Run the module's ``forward`` on each batch, as Lightning would (transfer, precision).

        Raises:
            ValueError: if a layer yields no feature vectors, or the head is not found.
        """
        seen: dict[str, Any] = {}
        with ExitStack() as stack:
            for name, layer in self.layers.items():
                stack.enter_context(hooked(layer, seen, output=name))
            if self.head is not None:
                stack.enter_context(hooked(self.head, seen, output="logits of the head", input="input of the head"))
            for batch in islice(samples.batches, samples.limit):
                inputs, labels = self.split_batch(batch := transferred(self.module, batch))
                seen.clear()
                with trainer.precision_plugin.forward_context():
                    if self.head is None:
                        self.head = self._find_head(inputs, batch)
                        stack.enter_context(
                            hooked(self.head, seen, output="logits of the head", input="input of the head")
                        )
                    self._forward(inputs, batch, self.head)
                yield self._checked(seen, labels)

    def _forward(self, inputs: Any, batch: Any, layer: nn.Module | None) -> None:
        if self._assumes_inputs and layer is not None:
            self._assumes_inputs = False
            warn_of_prepared_inputs(self.module, layer, batch, inputs)
        self.module(inputs)

    def _checked(self, seen: dict[str, Any], labels: Tensor) -> Seen:
        silent = [name or str(self.layer) for name in self.layers if name not in seen]
        if "logits of the head" not in seen or silent:
            raise ValueError(
                f"the layers {silent or ['head']} did not run in `{type(self.module).__name__}.forward`, which the "
                "features are taken from: name layers that do."
            )
        logits = seen["logits of the head"]
        if not isinstance(logits, Tensor) or logits.ndim != 2:
            raise ValueError(
                f"the head yields {described(logits)}, but must yield logits [batch, classes]: name another head=."
            )
        names = {name: name or str(self.layer) for name in self.layers}
        taken = {name: self._feature(shown, seen[name], labels) for name, shown in names.items()}
        if self.layer is None:
            taken[""] = self._feature("input of the head", seen.get("input of the head"), labels)
        return Seen(taken, per_class(logits), class_indices(labels))

    def features(self, trainer: Trainer, samples: Samples) -> Generator[dict[str, Tensor]]:
        """As :meth:`batches`, but only the named layers' features, which need neither labels nor a head.

        Raises:
            ValueError: if a layer yields no feature vectors.
        """
        seen: dict[str, Any] = {}
        with ExitStack() as stack:
            for name, layer in self.layers.items():
                stack.enter_context(hooked(layer, seen, output=name))
            for batch in islice(samples.batches, samples.limit):
                inputs, _ = self.split_batch(batch := transferred(self.module, batch))
                seen.clear()
                with trainer.precision_plugin.forward_context():
                    self._forward(inputs, batch, next(iter(self.layers.values()), None))
                features = dict.fromkeys(self.layers) | {name: self._pooled(output) for name, output in seen.items()}
                for name, feature in features.items():
                    if not isinstance(feature, Tensor) or feature.ndim != 2:
                        raise ValueError(
                            f"layer {name or self.layer!r} yields {described(feature)} in `forward`, but features must "
                            "have shape [batch, d] or [batch, d, height, width]. Name another layer, or pass pool=."
                        )
                yield cast(dict[str, Tensor], features)

    def _pooled(self, output: Any) -> Any:
        if self.pool is not None:
            return self.pool(output)
        return output.flatten(2).mean(dim=2) if isinstance(output, Tensor) and output.ndim >= 4 else output

    def _feature(self, name: str, output: Any, labels: Tensor) -> Tensor:
        feature = self._pooled(output)
        if not isinstance(feature, Tensor) or feature.ndim != 2 or len(feature) != len(labels):
            raise ValueError(
                f"layer {name!r} yields {described(feature)} for {len(labels)} labels, but features must have shape "
                f"[{len(labels)}, d] or [{len(labels)}, d, height, width]. Name another layer, or pass pool=, a "
                "function that maps its output to one vector per sample."
            )
        return feature

    def _find_head(self, inputs: Any, batch: Any) -> nn.Module:
        """The last layer before what ``forward`` returns, which must have the shape of its output."""
        try:
            with torch.enable_grad(), LayerTrace(self.module).recording() as trace:
                result = self.module(inputs)
        except RuntimeError:  # it may convert to NumPy in evaluation mode, or lack the memory for a graph
            with LayerTrace(self.module).recording() as trace:
                result = self.module(inputs)
        sizes = {leaf.numel() for leaf in tree_leaves(result) if isinstance(leaf, Tensor)}
        found = [name for name in trace.heads(result) if name in trace.shapes and trace.shapes[name].numel() in sizes]
        if len(found) != 1:
            raise ValueError(
                f"`{type(self.module).__name__}.forward` does not return the output of a linear layer, so the "
                f"classifier must be named: head=..., perhaps one of {found or [*trace.layers][-5:]}."
            )
        warn_of_hidden_head(self.module, found[0], trace, batch)
        return trace.layers[found[0]]


@contextmanager
def hooked(layer: nn.Module, into: dict[str, Any], output: str, input: str | None = None) -> Any:
    """Put copies of a layer's output, and of its first input, into a dictionary."""

    def copy(value: Any) -> Any:  # an in-place operation may follow
        return value.detach().clone() if isinstance(value, Tensor) else value

    def after(layer: nn.Module, inputs: tuple[Any, ...], result: Any) -> None:
        into[output] = copy(result)

    def before(layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        if input is not None and inputs:
            into[input] = copy(inputs[0])

    hooks = [layer.register_forward_hook(after), layer.register_forward_pre_hook(before)]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


def first_two(batch: Any) -> tuple[Any, Tensor]:
    """``(inputs, labels)`` of a batch that begins with them, or of a mapping with labels and one input."""
    if isinstance(batch, Mapping):
        inputs = [each for each in batch.values() if isinstance(each, Tensor) and each.shape[1:].numel() > 1]
        labels = [batch[key] for key in LABEL_KEYS if torch.is_tensor(batch.get(key)) and is_one_per_sample(batch[key])]
        batch = [*inputs, *labels] if len(inputs) == len(labels) == 1 else batch
    if not isinstance(batch, (tuple, list)) or len(batch) < 2 or not isinstance(batch[1], Tensor):
        raise ValueError(
            f"a batch is {described(batch)}, not (inputs, labels): pass split_batch=, a function from a batch to these."
        )
    return batch[0], batch[1]


def without_labels(batch: Any) -> tuple[Any, Tensor]:
    """The first element of a batch, or the batch itself if it is no sequence; and an empty tensor for the labels."""
    return batch[0] if isinstance(batch, (tuple, list)) else batch, torch.empty(0)


def layer_named(module: nn.Module, name: str, argument: str) -> nn.Module:
    """A submodule by its dotted name.

    Raises:
        ValueError: if there is none, with the names that come nearest.
    """
    layers = {known: layer for known, layer in module.named_modules() if known}
    if name not in layers:
        same_end = [known for known in layers if known.rsplit(".", 1)[-1] == name.rsplit(".", 1)[-1]]
        near = dict.fromkeys([*same_end[:3], *difflib.get_close_matches(name, list(layers), n=3, cutoff=0.3)])
        names = list(near) or list(layers)
        raise ValueError(f"{argument}: {type(module).__name__} has no layer {name!r}. The nearest names: {names}.")
    return layers[name]


def described(value: Any) -> str:
    return f"a tensor {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
