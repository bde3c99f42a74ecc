"""pFedGate: a personal gate scales the global model's blocks and drops some of them (Chen et al., ICML 2023)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.strategies.personalized.gates import INITIAL_LOGIT, Blocks, Gate
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy
from lightning_fed.strategies.personalized.step_changes import parameters_by_name, substituted


class PFedGateStrategy(PersonalizedStrategy):
    """Clients train the sparse model of each minibatch's gate, and upload and evaluate that of their mean gate.

    Args:
        density: the budget s, as a fraction of the parameters; at least ``1 / splits``.
        splits: blocks per parameter tensor, of which the first is always kept.
        gate_features: the gate reads each input average-pooled to this many values.
        gate_gain: multiplies the gate's gradient, and so under SGD its learning rate.
        **options: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    own = ("mean_gate",)
    supports_fault_tolerance = True
    client_means: ClassVar[Mapping[str, str]] = {}
    mean_gate: Tensor  # over each client's training data, [C, blocks]

    def __init__(
        self, *, density: float = 0.5, splits: int = 5, gate_features: int = 64, gate_gain: float = 10.0, **options: Any
    ) -> None:
        check_numbers("[0, inf)", gate_gain=gate_gain)
        check_counts(gate_features=gate_features)
        check_undecided(given(**options), robust="it needs whole models, so remove this argument")
        super().__init__(**options)
        if not self.client_weights.are_shares:
            raise ValueError(f"weighting={self.weighting!r} needs whole models. Use 'samples' or 'uniform'.")
        self.blocks, self.gate_features, self.gate_gain = Blocks(splits, density), gate_features, gate_gain

    def auxiliary_module(self, module: nn.Module) -> nn.Module:
        self.blocks.cut(module)
        return Gate(self.gate_features, len(self.blocks.sizes), self.gate_gain)

    def personal_parameters(self) -> Sequence[str]:
        return [f"{AUXILIARY}.*"]

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        gate = zeros.new_full((len(self.blocks.sizes),), INITIAL_LOGIT).sigmoid()
        return gate if name == "mean_gate" else super().initial_state(name, zeros)

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        module, gate = self.bank.module, self.minibatch_mean(self.auxiliary_model(batch))
        with substituted(module, self.blocks.gated(parameters_by_name(module), gate)):
            return step()

    def server_step(self, rows: Tensor) -> None:
        self._measure_gates(self.contributors)
        masks = torch.stack([self.blocks.mask(gate, self.bank.shared_layers) for gate in self.mean_gate])
        self.clip_updates(rows, self.x)
        self.move_to(self.exchange.masked_mean(rows, masks, self.aggregation_weights(), self.x))

    def after_joint_step(self, joint: JointBatch) -> None:
        if joint.is_last_of_round and (phase := self.federation.phases[joint.phase]).after_mix:
            self._measure_gates(self.cohort_in(phase))

    def personal_model(self, client: int) -> Model:
        model, gate = super().personal_model(client), self.mean_gate[self.bank.slot(client)]
        self.blocks.fold(self.parameters_in(model.parameters), gate.to(model.parameters.device))
        return model

    def _measure_gates(self, clients: np.ndarray) -> None:
        for client in self.exchange.share_of(clients).tolist():
            (gate,) = self.each_client(lambda _, batch: self.auxiliary_model(batch).mean(dim=0), clients=[client])
            self.mean_gate[self.bank.slot(client)] = gate
