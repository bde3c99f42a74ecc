"""Options that differ between clients: the strategy's ``per_client`` argument."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.plan.client_index import find_clients, listed


class ClientOptions:
    """The local work and the learning rate factors of single clients.

    Args:
        per_client: options by client id.
        unit: the option that sets the strategy's local work, ``"local_epochs"`` or ``"local_steps"``.

    Attributes:
        work: local epochs or steps by client number, after :meth:`assign`.
        lr_scales: likewise, the factors of the learning rates.

    Raises:
        ValueError: for an unknown option, or a value out of range.
    """

    def __init__(self, per_client: Mapping[Any, Mapping[str, Any]] | None = None, unit: str = "local_epochs") -> None:
        given = {} if per_client is None else per_client
        if not isinstance(given, Mapping) or not all(isinstance(options, Mapping) for options in given.values()):
            example = {"a": {unit: 2}}
            raise ValueError(f"per_client={per_client!r} must map client ids to options, as in {example}.")
        for client, options in given.items():
            for name, value in options.items():
                setting = {f"per_client[{client!r}][{name!r}]": value}
                if name == unit:
                    check_counts(1, **setting)
                elif name == "lr_scale":
                    check_numbers("[0, inf)", **setting)
                else:
                    raise ValueError(
                        f"per_client[{client!r}] has the option {name!r}. Use 'lr_scale', a factor of the learning "
                        f"rate, or {unit!r}, in which this strategy counts local work."
                    )
        self._given, self.unit = {str(client): dict(options) for client, options in given.items()}, unit
        self.changes_work = any(unit in options for options in given.values())
        self.changes_rates = any("lr_scale" in options for options in given.values())
        self.work: dict[int, int] = {}
        self.lr_scales: dict[int, float] = {}

    def assign(self, training_ids: Sequence[str] | None, num_clients: int) -> None:
        """Find the clients by their ids, or by their numbers if they have none; raise a ValueError for unknown ones."""
        if not self._given:
            return
        known, of_clients = training_ids or [*map(str, range(num_clients))], {}
        for (name, options), client in zip(self._given.items(), find_clients([*self._given], known)):
            if client is None:
                raise ValueError(f"per_client names the client {name!r}, but the ids are {listed(known)}. Correct it.")
            of_clients[client] = options
        self.work, self.lr_scales = (
            {client: options[name] for client, options in of_clients.items() if name in options}
            for name in (self.unit, "lr_scale")
        )
