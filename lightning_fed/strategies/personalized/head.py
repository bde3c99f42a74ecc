"""Finds the head of the user's network, and reads or replaces what passes through it during a step.

Shapes: B = samples of a minibatch, d = features, K = classes.
"""

from __future__ import annotations

import difflib
import glob
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property, partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, isolate_rng, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.class_labels import class_indices, labels_in, per_class
from lightning_fed.federation.checks.settings import listed_patterns
from lightning_fed.federation.module.dry_run import use_idle_optimizers
from lightning_fed.layer_trace import weight_layers
from lightning_fed.module_state.evaluation_mode import kept_in_evaluation
from lightning_fed.module_state.unfinished_steps import UnfinishedSteps
from lightning_fed.recomputation import also_when_recomputed, recomputed_at_once
from lightning_fed.second_pass import (
    HeadReached,
    MissingForward,
    muted_loggers,
    restored_modes,
    training_loss,
    unlogged,
)
from lightning_fed.strategies.layer_search import find_head, forward_positions, warn_of_default

Patterns = str | list[str] | None
Kind = Literal["layers", "linear", "classifier"]  # any; one nn.Linear; one nn.Linear with a logit per class
TRAIN_HEAD = "Train the whole classifier (with peft, list it in modules_to_save), or name other layers with head=."


@dataclass
class Tap:
    """The input ``[B, d]`` and original output ``[B, K]`` of the head's latest call; K = 2 for a binary logit.

    A call without gradients, as for a metric, does not replace one with them.
    """

    features: Tensor
    logits: Tensor
    calls: int = 0


class Head:
    """The last layers of a network.

    Args:
        patterns: names of layers or parameters, in which ``*`` stands for anything; by default the layer that
            computes the predictions in a dry run.
        label_key: the position or key of the labels in a minibatch; by default found by name and type.

    Attributes:
        names: of its trainable parameters, once :meth:`find` has run.
        is_binary: whether :meth:`check_classifier` has found one logit for two classes.
    """

    def __init__(self, patterns: Patterns = None, label_key: int | str | None = None) -> None:
        self._given = listed_patterns(patterns, "head")
        if label_key is not None and type(label_key) not in (int, str):
            raise ValueError(f"label_key={label_key!r} must be a position or a key in the minibatch.")
        self._label_key = label_key
        self._layers: dict[str, nn.Module] = {}
        self.names: list[str] = []
        self.is_binary, self._may_be_nonlinear = False, True

    def find(self, module: nn.Module, *, needs_body: bool = True, kind: Kind = "layers") -> None:
        """Look the patterns up in a module, or without any search it for a head of this kind.

        Raises:
            ValueError: if one matches nothing, or if ``needs_body`` and no other trainable parameter is left.
        """
        trainable = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        patterns, matched = self._given or [glob.escape(self._search(module, trainable, needs_body, kind))], set()
        for pattern in patterns:
            found = {name for name in trainable if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")}
            if not found:
                layers = sorted({name.rpartition(".")[0] for name in trainable})
                raise ValueError(
                    f"head={pattern!r} matches no trainable layer of {type(module).__name__}. The nearest names are "
                    f"{difflib.get_close_matches(pattern, layers, n=3, cutoff=0.0)}."
                )
            matched |= found
        if needs_body and len(matched) == len(trainable):
            raise ValueError(
                f"head={self._given or patterns!r} covers all trainable parameters of {type(module).__name__}, so "
                "nothing is left to share. Name only the last layers, or train a network with a body."
            )
        self.names = [name for name in trainable if name in matched]
        self._layers = {name: module.get_submodule(name) for name in (each.rpartition(".")[0] for each in self.names)}

    def _search(self, module: nn.Module, trainable: Sequence[str], needs_body: bool, kind: Kind) -> str:
        """The name of the output layer, or of the last trainable linear layer if the method cannot use that."""
        layers = dict(module.named_modules())
        linear = [name for name in layers if isinstance(layers[name], nn.Linear) and f"{name}.weight" in trainable]
        name = output = find_head(module, linear[-1] if linear else None)
        if name is None:
            raise ValueError(f"{type(module).__name__} has no trainable nn.Linear. Name its head with head=.")
        held = [each for each in trainable if f"{each}.".startswith(f"{name}.")]
        owners = [layers[owner] for owner in {each.rpartition(".")[0] for each in held}]
        problem = None
        if not held:
            problem = "is frozen or tied"
            if not linear:
                raise ValueError(f"The output layer {name!r} {problem}. {TRAIN_HEAD}")
            if whole := [each for each in weight_layers(module) if each in linear]:  # not the factors of adapters
                positions, frozen = forward_positions(module), layers.get(name)
                name = max(reversed(whole), key=lambda each: positions[f"{each}.weight"])
                has_logits = frozen is None or len(getattr(frozen, "weight", ())) == layers[name].out_features
                problem = None if has_logits or kind != "classifier" else problem
        elif kind != "layers" and not (len(owners) == 1 and isinstance(owners[0], nn.Linear)):
            problem = "is not one nn.Linear, as this method needs"
        elif needs_body and len(held) == len(trainable) and linear[-1:] != [name]:
            problem = "has all trainable parameters"
        if problem and linear:
            fix = f"That may be a hidden layer, which makes a poor classifier. {TRAIN_HEAD}"
            warn_of_default(f"The output layer {output!r} {problem}", linear[-1], fix)
            return linear[-1]
        rank_zero_info(f"Using {name!r} as the head. Pass head= to choose other layers.")
        return name

    @property
    def patterns(self) -> list[str]:
        """Patterns that match exactly its parameters."""
        return [*map(glob.escape, self.names)]

    @property
    def linear(self) -> nn.Linear:
        """The head, for methods that need a single linear layer.

        Raises:
            ValueError: if it is something else.
        """
        layer, *others = self._layers.values()
        if others or not isinstance(layer, nn.Linear):
            kinds = {name: type(each).__name__ for name, each in self._layers.items()}
            fix = TRAIN_HEAD if any("lora_" in name for name in kinds) else "Set head= to the classifier."
            raise ValueError(f"This method needs one nn.Linear as head, but got {kinds}. {fix}")
        return layer

    @property
    def num_classes(self) -> int:
        """K."""
        return max(2, self.linear.out_features)

    def classify(self, features: Tensor) -> Tensor:
        """The logits ``[..., K]`` of the linear head."""
        return per_class(self.linear(features))

    def check_classifier(self, *, allows_binary: bool = False) -> None:
        """Raise a ValueError unless the head is a linear layer with one logit per class, or if allowed one for two."""
        self.is_binary = self.linear.out_features == 1
        if self.is_binary and not allows_binary:
            raise ValueError(
                "This method needs one logit per class, but the head has one output. Give a binary classifier two "
                "outputs and a cross-entropy loss, or choose a method that does not read classes."
            )

    @property
    def has_bias(self) -> bool:
        """Whether the linear head has a trainable bias."""
        return getattr(self.linear.bias, "requires_grad", False)

    def write(self, parameters: Mapping[str, Tensor], weight: Tensor, bias: Tensor) -> None:
        """Put a classifier ``[K, d]``, ``[K]`` into the head's entries of a model; a head without bias ignores that."""
        if self._may_be_nonlinear:
            self._may_be_nonlinear = False
            warn_unless_linear(self.linear)
        if self.is_binary and len(weight) == 2:
            weight, bias = weight.diff(dim=0), bias.diff(dim=0)
        for name in self.names:
            parameters[name].copy_(bias if name.endswith("bias") else weight)

    @contextmanager
    def tapped(self, replace: Callable[[Tensor, Tensor], Tensor] | None = None) -> Iterator[Tap]:
        """Record the head's features and logits; ``replace`` maps the two to the logits that the module gets.

        Raises:
            ValueError: if the block does not call the head.
        """
        with also_when_recomputed(partial(self._hooked, replace)) as tap:
            yield tap
        self.check_called(tap.calls)

    def check_called(self, calls: float) -> None:
        if not calls:
            raise MissingForward(
                f"The step did not call the head {[*self._layers]}. Set head= to the classifier, and call it as "
                "layer(x), not through layer.forward or torch.nn.functional."
            )

    @contextmanager
    def _hooked(self, replace: Callable[[Tensor, Tensor], Tensor] | None) -> Iterator[Tap]:
        nothing = torch.empty(0)
        tap, layers = Tap(nothing, nothing), [*self._layers.values()]
        features, is_trained = nothing, False

        def before(layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            nonlocal features
            features = (*args, *kwargs.values())[0]

        def after(layer: nn.Module, args: tuple[Any, ...], logits: Tensor) -> Tensor:
            nonlocal is_trained
            tap.calls += 1
            if torch.is_grad_enabled() or not is_trained:
                tap.features, tap.logits = features, per_class(logits) if self.is_binary else logits.clone()
                is_trained = torch.is_grad_enabled()
            return logits if replace is None else replace(features, logits)

        with ExitStack() as hooks, recomputed_at_once(lambda: tap.calls):
            hooks.enter_context(layers[0].register_forward_pre_hook(before, with_kwargs=True))
            hooks.enter_context(layers[-1].register_forward_hook(after))
            yield tap

    def run(
        self, step: Callable[[], Any], batch: Any, replace: Callable[[Tensor, Tensor], Tensor] | None = None
    ) -> tuple[Any, Tap, Tensor]:
        """A step's output, its :meth:`tapped` head, and the labels, which the step may take out of the minibatch."""
        before = dict(batch) if isinstance(batch, Mapping) else None
        with self.tapped(replace) as tap:
            output = step()
        return output, tap, self.labels(batch if before is None else {**before, **batch}, tap)

    @cached_property
    def _unfinished(self) -> UnfinishedSteps:  # not set in the constructor, since pickles of releases lack it
        return UnfinishedSteps()

    def read(
        self,
        module: LightningModule,
        batch: Any,
        *,
        step: Callable[[], Any] | None = None,
        with_gradients: bool = False,
    ) -> Tap:
        """Run ``training_step``, or another step, in evaluation mode as far as the head, without logs."""
        reached: list[Tap] = []  # a step with a bare `except` may call the head again

        def stop(features: Tensor, logits: Tensor) -> Tensor:
            if with_gradients and not torch.is_grad_enabled():  # an earlier pass, as for pseudo-labels
                return logits
            reached.append(Tap(features, per_class(logits) if self.is_binary else logits))
            raise HeadReached

        with (
            self._unfinished.cleaned_up(module),
            also_when_recomputed(partial(evaluated_up_to_head, module)),
            self.tapped(stop) as tap,
            torch.set_grad_enabled(with_gradients),
            module.trainer.precision_plugin.train_step_context(),
        ):
            training_loss(module, batch) if step is None else step()
        tap = reached[0] if reached else tap
        reached.clear()  # a checkpoint's graph refers to this list, and such a cycle is never collected
        dtype = torch.promote_types(tap.logits.dtype, torch.float32)
        if not with_gradients:  # the step may have enabled them itself
            tap = Tap(tap.features.detach(), tap.logits.detach())
        return Tap(tap.features.to(dtype), tap.logits.to(dtype))

    def label_entry(self, batch: Any) -> Tensor:
        """The labels as they are in the minibatch."""
        return labels_in(batch, self._label_key)

    def labels(self, batch: Any, tap: Tap | None = None) -> Tensor:
        """The class indices ``[B]`` in a minibatch.

        Raises:
            ValueError: if it is not clear where they are, or the ``tap`` has not one vector of logits for each.
        """
        labels = class_indices(self.label_entry(batch), is_binary=self.is_binary)
        if tap is not None and (tap.logits.dim() != 2 or tap.logits.shape[:1] != labels.shape):
            raise ValueError(
                f"The head returned logits {list(tap.logits.shape)} for labels {list(labels.shape)}, but this method "
                "needs one class per sample. Set head= to the classifier."
            )
        return labels


@contextmanager
def evaluated_up_to_head(module: LightningModule) -> Iterator[None]:
    with restored_modes(module), kept_in_evaluation(), unlogged(module), suppress(HeadReached), Patches() as patches:
        patches.enter_context(muted_loggers(module))
        if not module.automatic_optimization:  # the step may train other layers before it calls the head
            use_idle_optimizers(module, patches)
            patches.set(module, "manual_backward", lambda *args, **kwargs: None)
        module.eval()
        yield


@torch.no_grad()
def warn_unless_linear(layer: nn.Linear) -> None:
    """A subclass may normalize its weights or inputs, and would then not compute a classifier that is written to it."""
    with suppress(Exception), isolate_rng(include_cuda=False):  # it may need further arguments
        if type(layer).forward is nn.Linear.forward:
            return
        trial, x = deepcopy(layer).to("cpu", torch.float64).eval(), torch.ones(2, layer.in_features).double()
        if not torch.allclose(nn.functional.linear(x, trial.weight.fill_(64), trial.bias), trial.forward(x)):
            rank_zero_warn(
                f"This method computes a linear classifier and writes it into the head, but {type(layer).__name__} "
                "does not apply its weights as they are, so predictions differ. Use a plain nn.Linear."
            )
