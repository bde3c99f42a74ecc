"""A pass over clients' own data: what a model gives there, without any trace of having been asked.

Shapes: C = clients on this rank that have rows, P = numbers in a row that algorithms see.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.federation import Federation
from lightning_fed.second_pass import restored_modes, untraced

Measure = Callable[[LightningModule, Any], Tensor | float]


def each_client(
    federation: Federation,
    module: LightningModule,
    function: Measure,
    rows: Tensor | None,
    clients: Sequence[int],
    load: Callable[[Tensor], Any],
    buffers: Tensor | None = None,
) -> Tensor:
    """The mean of a function over each client's training samples, ``[clients, ...]``.

    Args:
        federation: whose clients.
        module: the user's, which becomes one client after the other, in evaluation mode.
        function: of the module and a minibatch; a number or a tensor, the same shape every time.
        rows: models ``[C, P]`` to put in the place of the clients' own, or one ``[P]`` for all.
        clients: whom to ask; they have rows.
        load: makes a batch, where the module is, of sample numbers.
        buffers: float buffers ``[B]`` in the place of the clients' own.
    """
    bank, results = federation.bank, []
    models = rows if rows is None or rows.dim() == 2 else rows.expand(len(bank.present), -1)
    with restored_modes(module), bank.without_traces():
        module.eval()
        for client in clients:
            bank.bind_client(client)
            if models is not None:
                own = bank.rows.bound[bank.num_shared :]
                bank.rows.bind(torch.cat([models[bank.slot(client)].to(own), own]))
            if buffers is not None:
                bank.buffers.bind(buffers.to(bank.placement.compute))
            with untraced(module):  # while its buffers are this client's
                results.append(mean_over_shard(federation, module, function, client, load))
            bank.bind_nothing()
    return (torch.stack(results) if results else torch.empty(0)).to(bank.rows_device)


def mean_over_shard(
    federation: Federation, module: LightningModule, function: Measure, client: int, load: Callable[[Tensor], Any]
) -> Tensor:
    """The function's mean over one client's samples, a minibatch at a time."""
    samples = torch.as_tensor(federation.shards[client], dtype=torch.int64)
    total: Tensor | None = None
    for chunk in samples.split(federation.sampler.work.batch_size):
        value = torch.as_tensor(function(module, load(chunk))).detach() * (len(chunk) / len(samples))
        total = value if total is None else total + value
    assert total is not None
    return total
