"""The options of a strategy that the engine reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from lightning_fed.checks import check_choice, check_counts, check_counts_or, check_flags, given


@dataclass
class Policy:
    """See :class:`~lightning_fed.federation.strategy.FederatedStrategy`; a value out of range raises a ValueError."""

    local_epochs: int = 1
    local_steps: int | None = None
    rounds_per_epoch: int | Literal["pass"] = 1
    optimizer_state: Literal["reset", "keep"] = "reset"
    float_buffers: Literal["mix", "local"] = "mix"
    evaluate: Literal["consensus", "clients", "both", "personal"] = "consensus"
    clients_per_step: int | Literal["auto", "heuristic"] = 1
    log_clients: bool = False
    rows_device: Literal["device", "cpu"] = "device"
    on_nonfinite: Literal["raise", "drop"] = "raise"
    own_parameters: Sequence[str] = ()
    schedule_by: Literal["trainer_steps", "client_steps"] = "trainer_steps"
    save_client_models: bool = True
    data: Literal["shared", "own"] = "shared"
    shard_client: bool = False
    cross_evaluate: bool = False
    secure_aggregation: bool = False
    compile_clients: bool | Literal["trace"] = False

    def __post_init__(self) -> None:
        check_counts(local_epochs=self.local_epochs, **given(local_steps=self.local_steps))
        if self.local_steps is not None and self.local_epochs != 1:
            raise ValueError(
                f"local_epochs={self.local_epochs} and local_steps={self.local_steps} both set the length of local "
                "training. Pass only one of them."
            )
        check_counts_or("pass", rounds_per_epoch=self.rounds_per_epoch)
        check_counts_or("auto", "heuristic", clients_per_step=self.clients_per_step)
        if not isinstance(self.compile_clients, bool) and self.compile_clients != "trace":
            raise ValueError(f"compile_clients={self.compile_clients!r} must be True, False or 'trace'.")
        if self.compile_clients and self.clients_per_step == 1:
            raise ValueError(
                f"compile_clients={self.compile_clients!r} compiles the vectorized step. Set clients_per_step to a "
                "number above 1 or to 'auto'."
            )
        check_flags(
            log_clients=self.log_clients, save_client_models=self.save_client_models, shard_client=self.shard_client
        )
        check_choice("optimizer_state", self.optimizer_state, "reset", "keep")
        check_choice("schedule_by", self.schedule_by, "trainer_steps", "client_steps")
        check_choice("data", self.data, "shared", "own")
        check_choice("float_buffers", self.float_buffers, "mix", "local")
        check_choice("evaluate", self.evaluate, "consensus", "clients", "both", "personal")
        check_flags(cross_evaluate=self.cross_evaluate, secure_aggregation=self.secure_aggregation)
        if self.cross_evaluate and self.evaluate == "consensus":
            raise ValueError("cross_evaluate=True needs the clients' own models. Set evaluate='both' or 'clients'.")
        check_choice("rows_device", self.rows_device, "device", "cpu")
        check_choice("on_nonfinite", self.on_nonfinite, "raise", "drop")
