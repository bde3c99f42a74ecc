"""The base of strategies whose clients train narrower copies of the global network."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_flags
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.second_pass import isolated, restored_requires_grad
from lightning_fed.strategies.norm_batches import tracking_norms
from lightning_fed.strategies.personalized.head import Head, Kind, Patterns
from lightning_fed.strategies.personalized.label_check import check_labels
from lightning_fed.strategies.submodels.narrowing import NotNarrowable
from lightning_fed.strategies.submodels.partial_narrowing import narrowings
from lightning_fed.strategies.submodels.sizes import fractions_of
from lightning_fed.strategies.submodels.static_norm import measured_buffers, pooled_buffers, updated_norms
from lightning_fed.strategies.submodels.submodel import MaskedStrategy, Part

KEPT_WHOLE = "parameters that are not narrowed"  # in a checkpoint's settings


class WidthStrategy(MaskedStrategy):
    """Base class of width scaling: nested channels, scaled activations in training, and static BatchNorm.

    Args:
        widths: the fractions of each hidden layer's channels that clients can have; one of them must be 1.
        scaler: whether a narrowed layer's output is divided by the width in training.
        head: the layers that keep all their outputs; by default the output layer.
        label_key: the position or key of the labels in a minibatch, if classes are masked and it is ambiguous.
        allow_inexact: accept LayerNorm, RMSNorm and GroupNorm, whose statistics count removed channels as zeros.
        pool_statistics: whether BatchNorm gets the statistics of all clients' data together, at one partial forward
            pass per layer and round, instead of the mean statistics of the contributors' minibatches.
        **submodel: see :class:`~lightning_fed.strategies.submodels.submodel.SubModelStrategy`.
    """

    _head_kind: Kind = "layers"
    _searched: frozenset[str] = frozenset()  # the parameters that have been trainable, and so are narrowed
    _rejected: frozenset[str] = frozenset()  # those that were unfrozen later, but cannot be narrowed

    def __init__(
        self,
        *,
        widths: Sequence[float] = (1.0, 0.5, 0.25),
        scaler: bool = True,
        head: Patterns = None,
        label_key: int | str | None = None,
        allow_inexact: bool = False,
        pool_statistics: bool = False,
        **submodel: Any,
    ) -> None:
        check_flags(scaler=scaler, allow_inexact=allow_inexact, pool_statistics=pool_statistics)
        self.widths = fractions_of("widths", widths)
        if 1 not in self.widths:
            raise ValueError(f"widths={widths!r} leaves some channels untrained. Add 1.0, or make the network smaller.")
        super().__init__(**submodel)
        self.require_global_evaluation()
        self.scaler, self.head, self.allow_inexact = scaler, Head(head, label_key), allow_inexact
        self.pool_statistics = pool_statistics

    @property
    def keeps_rows(self) -> bool:
        return self.pool_statistics or super().keeps_rows

    @abstractmethod
    def width_of(self, client: int) -> float:
        """A client's entry of ``widths`` in the current round."""

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module, kind=self._head_kind)
        if self._head_kind == "linear":  # its rows are masked by class
            check_labels(self, self.head)
        if self._resume is not None or not self.fit.has_clients_of(self._connected_module):
            settings = self._resume.header["settings"] if self._resume is not None else {}
            names = frozenset(dict(module.named_parameters()))
            self._searched, self._rejected = names.difference(settings.get(KEPT_WHOLE, names)), frozenset()

    @property
    @override
    def fixed_settings(self) -> dict[str, Any]:
        whole = sorted(dict(self._connected_module.named_parameters()).keys() - self._searched)
        return super().fixed_settings | ({KEPT_WHOLE: whole} if self._searched and self._resume is None else {})

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        self._find_channels(self._searched or self._trainable())

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        if (unfrozen := self._trainable() - self._searched) - self._rejected:  # frozen layers keep all their channels
            self.bank.bind_consensus()
            try:
                self._find_channels(self._searched | unfrozen)
            except NotNarrowable as error:
                self._rejected = unfrozen
                rank_zero_warn(f"The unfrozen layers, such as {min(unfrozen)!r}, keep all their channels. {error}")
        super().start_round(rows, buffers, exchange)

    def _trainable(self) -> frozenset[str]:
        return frozenset(name for name, parameter in self.bank.named_parameters() if parameter.requires_grad)

    @torch.enable_grad()
    def _find_channels(self, names: frozenset[str]) -> None:
        module = self._connected_module
        if renamed := names - dict(module.named_parameters(remove_duplicate=False)).keys():
            raise NotNarrowable(f"Pruning has renamed {min(renamed)!r}. Unfreeze layers before pruning.")
        narrowed = {parameter for name, parameter in self.bank.named_parameters() if name in names}
        with isolated(module), restored_requires_grad(module):  # reading a weight may iterate its spectral norm
            for parameter in module.parameters():
                parameter.requires_grad_(parameter in narrowed)
            read = partial(self.head.read, module, next(self._minibatches_of(self.exchange.clients[0]))[0])
            forward = restored_requires_grad(module)(read)  # the step may freeze layers until after the head
            self._narrowings = narrowings(module, forward, {*self.widths} - {1}, self.head.names, self.allow_inexact)
        self._scaled = {name for each in self._narrowings.values() for name in each.narrowed if self.scaler}
        self._searched, self._norms = names, tracking_norms(module)

    def select(self, client: int) -> Part:
        part = self.whole()
        if (width := self.width_of(client)) < 1:
            masks = self.parameters_in(part.received)
            for name, mask in self._narrowings[width].masks.items():
                masks[name].copy_(mask)
        senders = dict(self.bank.module.named_modules()).keys() - self._norms.keys()  # a hook may have removed a layer
        for name, mask in self.buffers_in(part.buffers).items():
            mask.fill_(name.rpartition(".")[0] in senders)
        return part

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        widths = torch.tensor([*map(self.width_of, clients)], dtype=self.x.dtype, device=self.bank.placement.compute)
        return super().context(clients, slots) | {"width": widths}

    def masked_parameters(self, context: dict[str, Tensor]) -> dict[str, Tensor]:
        parameters = super().masked_parameters(context)  # dividing weight and bias divides the layer's output
        return parameters | {name: parameters[name] / context["width"] for name in self._scaled}

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """Like an evaluation, measuring the global model's statistics is not counted as communication."""
        super().mix_buffers(buffers, exchange)
        if self._norms and (norms := updated_norms(self, buffers, self._norms)):
            measure = pooled_buffers if self.pool_statistics else measured_buffers
            self.server_buffers = measure(self, self.head, norms)
