"""HeteroFL: clients train nested sub-networks of different widths (Diao et al., ICLR 2021)."""

from typing import Any, override

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_flags
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.personalized.label_check import held_classes
from lightning_fed.strategies.submodels.submodel import Part
from lightning_fed.strategies.submodels.widths import WidthStrategy


class HeteroFLStrategy(WidthStrategy):
    """Client i has the width ``widths[i % len(widths)]``, and the head's rows of the classes that it holds.

    Args:
        dynamic: whether each client draws one of the widths anew in every round.
        mask_classes: whether the logits of the classes that a client lacks are 0 for it, and their rows not sent.
        **widths: see :class:`~lightning_fed.strategies.submodels.widths.WidthStrategy`.
    """

    absent: Tensor  # the classes that each client lacks, bool [clients, classes]; only for personal evaluation

    def __init__(self, *, dynamic: bool = False, mask_classes: bool = True, **widths: Any) -> None:
        check_flags(dynamic=dynamic, mask_classes=mask_classes)
        super().__init__(**widths)
        self.dynamic, self.mask_classes = dynamic, mask_classes
        self._head_kind = "linear" if mask_classes else "layers"
        if mask_classes and self.evaluate == "personal":
            self.own = ("absent",)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros.new_zeros(self.head.linear.out_features, dtype=torch.bool) if name == "absent" else zeros

    @override
    def on_train_start(self) -> None:
        if not self.dynamic and 1 not in self.widths[: self.num_clients]:
            raise ValueError(f"widths={self.widths} gives none of the {self.num_clients} clients 1.0. Put it first.")
        super().on_train_start()
        self._held: dict[int, np.ndarray] = {}
        for slot, client in enumerate(self.bank.present if self.own else ()):
            self.absent[slot] = torch.from_numpy(~self.classes_of(client))

    def personal_model(self, client: int) -> Model | None:
        if (model := super().personal_model(client)) is not None and self.own:
            for name in self.head.names:
                self.parameters_in(model.parameters)[name][self.absent[self.bank.slot(client)]] = 0
        return model

    def width_of(self, client: int) -> float:
        index = derive_seed(Stream.ROLE, self.seed, self.round, client) if self.dynamic else client
        return self.widths[index % len(self.widths)]

    def select(self, client: int) -> Part:
        part = super().select(client)
        if self.mask_classes:
            masks, absent = self.parameters_in(part.received), torch.from_numpy(~self.classes_of(client))
            for name in self.head.names:
                masks[name][absent.to(part.received.device)] = False
        return part

    def classes_of(self, client: int) -> np.ndarray:
        """Which classes a client holds, bool ``[classes]``."""
        if client not in self._held:
            try:
                self._held[client] = held_classes(self, self.head, client)
            except ValueError as error:
                raise ValueError(
                    "mask_classes=True needs one class index per sample and a linear head. Set mask_classes=False."
                ) from error
        return self._held[client]
