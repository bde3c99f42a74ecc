"""The clients of one rank: their rows, buffers and optimizer states, and which of them is bound to the module.

Shapes: C = clients on this rank that have rows at present, P = trainable parameters, B = float buffer numbers, I =
integers in buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed.compression import Layer
from lightning_fed.federation.clients.columns import Columns
from lightning_fed.federation.clients.infinite_entries import InfiniteEntries
from lightning_fed.federation.clients.mixed_rows import rows_for
from lightning_fed.federation.clients.module_buffers import ModuleBuffers
from lightning_fed.federation.clients.optimizer_attributes import OptimizerAttributes
from lightning_fed.federation.clients.own_values import OwnValues
from lightning_fed.federation.clients.parameters import names_like, trainable_parameters
from lightning_fed.federation.clients.placement import Placement, moved
from lightning_fed.federation.clients.rows import Rows
from lightning_fed.federation.clients.stacked_states import parts_of
from lightning_fed.federation.clients.training_states import TrainingStates
from lightning_fed.federation.clients.unit_vectors import UnitVectors
from lightning_fed.federation.clients.unsharded import Unsharded
from lightning_fed.federation.clients.values import HOST
from lightning_fed.module_state.checksums import Checksum
from lightning_fed.module_state.tensor_subclasses import local_part


class ClientBank:
    """Everything that differs between the clients of one rank, and the pointer swap that makes the module one of them.

    Args:
        module: the module that all clients share; its present state is every client's initial state.
        clients: the numbers of the clients on this rank.
        one_model: they are replicas of one model: parameters and optimizer state exist once.
        keeps_rows: every client has a row all the time. Else none has one before :meth:`hold`.
        in_host_memory: rows, and what else a client keeps while others train, are in host memory.
        own_parameters: patterns of the names of parameters that never leave their client; rows end with them.
        with_frozen: rows hold frozen parameters too, for they may be unfrozen during the fit.
        probes: submodules that the clients share, because a callback trains them.
        sharding: of each client, if the module's parameters are DTensors. Rows then hold this rank's shards.
        buffer_shapes: of the fit that is resumed; see :class:`ModuleBuffers`.
        replaced_buffers: likewise.
        saved_names: of that fit's columns in the three matrices; None keeps the module's. Pruning reorders parameters.

    Attributes:
        placement: the devices that hold the clients' state.
        layers: the parameters of a row; ``whole_layers`` differs from it for sharded clients.
        rows: parameters ``[C, P]``.
        buffers: float buffers ``[C, B]`` (BatchNorm statistics).
        counters: integer buffers ``[C, I]``, which stay with their client.
        present: the clients that have rows, sorted: the row numbered ``slot(client)`` of each of the three matrices.
        stored_consensus: :attr:`consensus` without recent writes into misaligned parameters, for other threads.
        unit_vectors: in float buffers, whose mean over clients is to be made one again.
        unfrozen: the parameters that were added to the rows during the run.
        may_restructure: a step may rebuild a layer, or give a buffer another shape, which makes it the client's own.
        bound: the client that the module's tensors are views of, or None for the consensus model.
        training: what clients need beside their rows to go on training: optimizer states, gradients, loss scales.
    """

    def __init__(
        self,
        module: nn.Module,
        clients: range,
        one_model: bool = False,
        keeps_rows: bool = True,
        in_host_memory: bool = False,
        own_parameters: Sequence[str] = (),
        with_frozen: bool = False,
        *,
        probes: Sequence[nn.Module] = (),
        sharding: Unsharded | None = None,
        buffer_shapes: Mapping[str, Sequence[int]] | None = None,
        replaced_buffers: Sequence[str] = (),
        saved_names: Sequence[Sequence[str] | None] = (None, None, None),
    ) -> None:
        self.module = module
        self.clients = clients
        self.one_model = one_model
        self.keeps_rows = keeps_rows
        self.timed_group_size: int | None = None  # the choice of clients_per_step="auto"
        self.present: Sequence[int] = clients if keeps_rows else []
        self._slots: dict[int, int] = {}
        shared = [part for probe in probes for part in probe.modules()]
        self._kinds = [
            ModuleBuffers(module, kind, left_out=shared, shapes=buffer_shapes, replaced=replaced_buffers, saved=saved)
            for kind, saved in zip((True, False), saved_names[1:])
        ]
        self._module_buffers = [kind for kind in self._kinds if kind.tensors]
        self.unfrozen: list[str] = []
        self.frozen_after_fit: list[str] | None = None
        self.may_restructure = False
        self._of_probes = {id(parameter) for probe in probes for parameter in probe.parameters()}
        trainable = trainable_parameters(module, with_frozen)
        parameters = {name: parameter for name, parameter in trainable.items() if id(parameter) not in self._of_probes}
        if (order := saved_names[0]) and {*order} == {*parameters}:
            parameters = {name: parameters[name] for name in order}
        device = next(iter(parameters.values())).device
        self.placement = Placement(device, in_host_memory)
        self._is_accelerated = device != HOST  # also after a fit, when the module is back on the host
        self._own_parameters, self._in_host_memory = own_parameters, in_host_memory
        self._allocate(parameters, (sharding := sharding or Unsharded()).rows)
        # Of clients without rows: a few numbers each, of those that have trained.
        self._idle_counters: dict[int, Tensor] = {}
        self._initial_counters = self.counters.gather().to(self.placement.storage)
        self._checksum = Checksum([])
        self.own = OwnValues(module, self._tensors(), self.rows.width, shared=shared, num_clients=len(clients))
        self.optimizer_attributes = OptimizerAttributes()
        self.bound: int | None = None
        self.training = TrainingStates(self.parameters, clients, self.placement, one_model, sharding=sharding)
        self.bind_consensus()

    def _allocate(self, parameters: Mapping[str, nn.Parameter], make_rows: Callable[..., Rows]) -> None:
        """Create the matrices and the consensus model from the module's present values."""
        own = names_like(self._own_parameters, list(parameters), "own_parameters")
        names = sorted(parameters, key=lambda name: name in own)  # a stable sort: own ones last
        self.whole_layers = [Layer(name, parameters[name].shape) for name in names]
        self.layers = [Layer(name, local_part(parameters[name]).shape) for name in names]
        self.shared_layers = self.layers[: len(names) - len(own)]
        self.num_shared = sum(layer.size for layer in self.shared_layers)
        num_rows, on_host, device = len(self.present), self._in_host_memory, self.placement.compute
        self.rows = make_rows([parameters[name] for name in names], num_rows, self.one_model, on_host, names=names)
        self.rows.module = self.module
        self.buffer_layers, self.counter_layers = (
            [Layer(path, buffer.shape) for path, buffer in zip(kind.paths, kind.tensors)] for kind in self._kinds
        )
        self.buffers, self.counters = (
            rows_for(kind.tensors, num_rows, in_host_memory=on_host, names=kind.names, device=device)
            for kind in self._kinds
        )
        self.stored_consensus = [rows.gather() for rows in self.matrices]
        self.unit_vectors = UnitVectors(self.buffer_layers, self.consensus[1])
        self.infinite_entries = InfiniteEntries(self.consensus[1])
        self._rates: tuple[list[float], Tensor] | None = None
        self._bindable = [rows for rows in self.matrices if rows.tensors]

    def _tensors(self) -> list[Tensor]:
        return [tensor for rows in self.matrices for tensor in rows.tensors]

    def grow(self, unfrozen: Mapping[str, nn.Parameter], shapes: Mapping[str, Sequence[int]]) -> Columns:
        """Add parameters and reshaped buffers to the rows. Clients keep all that they have."""
        self.bind_consensus()
        before, layers = [rows.matrix for rows in self.matrices], [self.shared_layers, self.layers, self.buffer_layers]
        values = {name: [self.own.value_of(client, name) for client in self.present] for name in shapes}
        for rows in self.matrices:
            rows.release()
        for name, shape in shapes.items():
            self.own.remove(name)
            self._kinds[0].take_back(name, shape, values[name][:1])
        names = {each: name for name, each in (*self.named_parameters(), *unfrozen.items())}  # as before any pruning
        self._allocate({names[each]: each for each in self.module.parameters() if each in names}, rows_for)
        columns = Columns(*zip(layers, (self.shared_layers, self.layers, self.buffer_layers)))
        for rows, old in zip(self.matrices, before):
            matrix = rows.matrix[: 1 if rows.one_for_all else None]
            matrix.copy_(columns.widened(old[: len(matrix)], matrix))
        for layer, end in zip(self.buffer_layers, accumulate(layer.size for layer in self.buffer_layers)):
            for row, value in zip(self.buffers.matrix, values.get(layer.name, ())):
                row[end - layer.size : end] = value.flatten()
        self.unfrozen += unfrozen
        self.training.follow(self.parameters)
        self.own.follow(self._tensors())
        self.bind_consensus()
        return columns

    @property
    def matrices(self) -> tuple[Rows, Rows, Rows]:
        return self.rows, self.buffers, self.counters

    @property
    def consensus(self) -> list[Tensor]:
        """The consensus model: parameters ``[P]``, float buffers ``[B]`` and integer buffers ``[I]``."""
        if self.rows.has_aligned_copies and self.rows.is_bound_to(self.stored_consensus[0]):
            self.rows.give_back()
        return self.stored_consensus

    @consensus.setter
    def consensus(self, vectors: list[Tensor]) -> None:
        self.stored_consensus = vectors

    @property
    def row_bytes(self) -> int:
        """What one transfer of one client's model costs: parameters and float buffers."""
        return self.rows.row_bytes + self.buffers.row_bytes

    @property
    def parameters(self) -> list[nn.Parameter]:
        return self.rows.tensors  # type: ignore[return-value]

    def named_parameters(self) -> Iterable[tuple[str, nn.Parameter]]:
        """Those in rows, in their order there."""
        return zip(self.rows.names, self.parameters)

    def frozen_names(self) -> list[str]:
        """Of the parameters in rows; after a fit as at its end, since a strategy then undoes what it has set."""
        now = [name for name, parameter in self.named_parameters() if not parameter.requires_grad]
        return now if self.frozen_after_fit is None else self.frozen_after_fit

    def replaced_buffers(self, or_resized: bool = True) -> list[str]:
        """Those whose columns are outdated, as after a hook has replaced a loss."""
        trained, own = {*self.parameters}, self.own.places
        return [path for kind in self._module_buffers for path in kind.replaced(trained, or_resized, own)]

    def columns(self, patterns: Sequence[str]) -> list[slice]:
        """Where the shared parameters that some patterns name are in a row; neighbours are one slice.

        Raises:
            ValueError: for a pattern that matches none.
        """
        wanted = names_like(patterns, [layer.name for layer in self.shared_layers], "columns")
        places: list[slice] = []
        for layer, end in zip(self.shared_layers, accumulate(layer.size for layer in self.shared_layers)):
            if layer.name in wanted:
                start = places.pop().start if places and places[-1].stop == end - layer.size else end - layer.size
                places.append(slice(start, end))
        return places

    @property
    def shared_rows(self) -> Tensor:
        """The columns that algorithms see, ``[C, shared]``: all but those of ``own_parameters``."""
        matrix = self.rows.matrix
        return matrix if self.num_shared == self.rows.width else matrix[:, : self.num_shared]

    @property
    def rates(self) -> Tensor:
        """The learning rate beside each number of the columns that algorithms see, ``[shared]``, as it is now.

        Always positive, so that one can divide by it: what is not stepped has not moved, and 0 / tiny is 0.
        """
        groups = [group for optimizer in self.training.optimizers for group in optimizer.param_groups]
        of_parameter = {id(parameter): float(group["lr"]) for group in groups for parameter in group["params"]}
        rates = [of_parameter.get(id(parameter), 0.0) for parameter in self.parameters[: len(self.shared_layers)]]
        if self._rates is None or self._rates[0] != rates or self._rates[1].device != self.rows_device:
            least, like = torch.finfo(self.rows.matrix.dtype).tiny, self.shared_rows
            parts = [like.new_full((layer.size,), max(abs(r), least)) for layer, r in zip(self.shared_layers, rates)]
            self._rates = rates, torch.cat(parts)
        return self._rates[1]

    @property
    def rows_device(self) -> torch.device:
        """Where rows are mixed."""
        return self.placement.compute if self.one_model else self.placement.storage

    def slot(self, client: int) -> int:
        """Which row is a client's at present."""
        return client - self.clients.start if self.keeps_rows else self._slots[client]

    def has_row(self, client: int) -> bool:
        """Whether a client of this rank has a row at present."""
        return self.keeps_rows or client in self._slots

    def hold(self, clients: Sequence[int], *, may_move: bool = False) -> None:
        """Give rows to these clients of this rank alone, if not all keep theirs.

        What the rows of parameters and float buffers hold is undefined. The clients that lose theirs keep their integer
        buffers, optimizer states and loss scales.

        Args:
            clients: sorted.
            may_move: on several ranks, another one could train them next, so none keeps unused gradients.
        """
        self.bind_nothing()
        if self.keeps_rows:
            return
        if self.counters.width:
            self._idle_counters.update((client, self.counters_of(client).clone()) for client in self.present)
        self.present, self._slots = clients, {client: slot for slot, client in enumerate(clients)}
        self.training.forget_gradients(but_of=() if may_move else clients)
        for rows in self.matrices:
            rows.resize(len(clients))
        for client, row in zip(clients if self.counters.width else (), self.counters.matrix):
            row.copy_(self._idle_counters.pop(client, self._initial_counters))

    def set_counters(self, client: int, values: Tensor) -> None:
        """Give a client its integer buffers ``[I]``, whether it has a row or not."""
        if self.has_row(client):
            self.counters.matrix[self.slot(client)] = values.to(self.counters.matrix)
        elif len(values):
            self._idle_counters[client] = values.to(self.placement.storage, copy=True)

    def counters_of(self, client: int) -> Tensor:
        """A client's integer buffers ``[I]``, whether it has a row or not."""
        if self.has_row(client):
            return self.counters.matrix[self.slot(client)]
        return self._idle_counters.get(client, self._initial_counters)

    def first_counts(self, span: slice, among: Container[int]) -> list[int]:
        """Some integers of the first of these clients for which they are not all zero; none if no client is here."""
        clients = [client for client in sorted({*self.present, *self._idle_counters}) if client in among]
        parts = (self.counters_of(client)[span] for client in clients)
        return next((part.tolist() for part in parts if part.any()), [0] * bool(clients))

    def working_rows(self, clients: Sequence[int]) -> tuple[Tensor, Tensor, Tensor]:
        """What clients train on together: ``[M, P]`` parameters, ``[M, B]`` float buffers, ``[M, I]`` integer buffers.

        They are on the device of the module: views of the matrices where these are there too and the clients are
        neighbours in them, else copies. :meth:`store_rows`, binding a client or taking other rows ends their use.
        """
        self.put_away()
        slots = [self.slot(client) for client in clients]
        return self.rows.take(slots), self.buffers.take(slots), self.counters.take(slots)

    def store_rows(self) -> None:
        """Write back the rows that were taken, where they are copies."""
        for rows in self._bindable:
            rows.give_back()

    def bind_client(self, client: int) -> None:
        """Make the module, the optimizers and the loss scaler those of one client."""
        if client == self.bound:
            return
        self.put_away()
        slot = self.slot(client)
        with self._outside_inference_mode():
            for rows in self._bindable:
                rows.bind_row(slot)
        self.bound = client
        self.own.bind(client)
        if self.own.has_turn:
            self.protect_buffers()
        self.training.bind(client)
        self.rows.align()

    def protect_buffers(self) -> None:
        """Until the next :meth:`absorb`, a first forward pass may resize buffers in place."""
        for buffers in self._module_buffers:
            buffers.protect_first_step()

    @contextmanager
    def without_traces(self) -> Iterator[None]:
        """Inside, clients keep no changes outside their rows. Afterwards the earlier model is bound again."""
        client, was_consensus = self.bound, self.rows.bound is self.consensus[0]
        self.put_away()
        self.own.keeps = False
        self.own.hooks.begin_pass(None, is_repeated=True)
        try:
            yield
        finally:
            self.put_away()
            self.own.keeps = True
            self.own.hooks.begin_pass(None)
            if was_consensus:
                self.bind_consensus()
            elif client is not None:
                self.bind_client(client)

    @contextmanager
    def showing(self, vectors: Sequence[Tensor]) -> Iterator[None]:
        """Inside, the module has these parameters and float buffers, to be evaluated."""
        was_aligned = self.rows.has_aligned_copies
        before = [rows.bound for rows in self.matrices[:2]]
        with self._outside_inference_mode():
            for rows, vector in zip(self.matrices, vectors):
                rows.bind(vector.to(rows.bound, copy=vector.is_inference()))
        self.rows.align()
        try:
            yield
        finally:
            self.absorb()
            with self._outside_inference_mode():
                for rows, vector in zip(self.matrices, before):
                    rows.bind(vector)
            if was_aligned:  # else the caller may hold the row, and write into it
                self.rows.align()

    def show(self, client: int) -> None:
        """Bind only a client's rows, for reading."""
        for rows in self._bindable:
            rows.bind_row(self.slot(client))

    def bind_consensus(self) -> None:
        """Make the module the consensus model, as last computed."""
        self.put_away()
        with self._outside_inference_mode():
            for rows, vector in zip(self.matrices, self.consensus):
                rows.bind(vector)
            self.own.show()
        if self._checksum.vectors is not self.consensus:
            self.seal()
        self.rows.align()

    def clear_probe_gradients(self) -> None:
        """Do what ``zero_grad`` does if the module's optimizer includes a probe: clients must not apply these."""
        for optimizer in self.training.optimizers if self._of_probes else ():
            for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                if id(parameter) in self._of_probes:
                    parameter.grad = None

    def hide_clients(self) -> None:
        """The same, and leave nothing of the last client in gradients and optimizers."""
        self.bind_consensus()
        self.training.clear_gradients()
        self.training.detach()

    def seal(self) -> None:
        """Take a checksum of the consensus model, to detect writes by user code."""
        self._checksum = Checksum(self.consensus)

    def is_written(self) -> bool:
        """Whether the consensus model has changed since its last checksum."""
        self._absorb_into_consensus()
        self.sync()
        return bool(self._checksum.has_changed())

    def bind_nothing(self) -> None:
        """Put the bound client away, and drop the views of all rows."""
        self.put_away()
        for rows in self.matrices:
            rows.forget_views()

    def forget(self, client: int) -> None:
        """Drop what a client keeps beside its row: a restarted client begins with fresh optimizers."""
        self.training.forget(client)
        self.own.forget(client)

    @staticmethod
    def _outside_inference_mode() -> AbstractContextManager[Any]:
        """Views made in inference mode could not be trained later."""
        return torch.inference_mode(False) if torch.is_inference_mode_enabled() else nullcontext()

    def put_away(self) -> None:
        """Unbind the client and store its state, so that its row can be changed."""
        if self.bound is not None:
            self._end_turn(self.bound)
        self.absorb()
        self.store_rows()
        client, self.bound = self.bound, None
        if client is None:
            return
        self.own.put_away()
        self.training.put_away(client)

    def end_step(self) -> None:
        """A joint step is over. Its last client stays bound, but what callbacks change next is not that client's."""
        if self.bound is not None:
            self._end_turn(self.bound)
            self.absorb()
        for buffers in self._module_buffers:
            buffers.end_step()
        self.own.end_step()

    def _end_turn(self, client: int) -> None:
        self.own.detector.adopt_copies()
        if self.own.has_turn:
            self.training.adopt_replaced(client)
            for place, old in self.optimizer_attributes.changes(self.training.entries):
                self.own.add_place(place, old, {client: place.get()})

    def absorb(self) -> None:
        """Take over what has been put in the place of the module's tensors: new buffers, other ``.data``."""
        for buffers in self._module_buffers:
            may_resize = self.bound is None and self.buffers.bound.dim() == 1
            is_own = self.own.has_turn or (self.bound is not None and len(self.clients) == 1 and self.own.keeps)
            kept, is_resized = buffers.absorb(self.own.places, may_resize, self.may_restructure and is_own)
            for place, old in kept:
                self.own.add_place(place, old, {self.bound or 0: place.get()})
            self.own.detector.is_stale |= is_resized  # the search for per-client state has yet to find it
        if self.bound is None:
            self._absorb_into_consensus()
        for rows in self._bindable:
            rows.take_over()

    def _absorb_into_consensus(self) -> None:
        """Use a new vector: a hook that swaps in other weights, such as an average, still holds the old storage."""
        for index, (rows, vector) in enumerate(zip(self.matrices, self.stored_consensus)):
            if rows.is_bound_to(vector) and not rows.is_released and rows.has_replaced_storage():
                with self._outside_inference_mode():
                    self.stored_consensus[index] = rows.bind_copy()

    def sync(self) -> None:
        """Call after writing to a bound row, which tensors of a narrower dtype only mirror."""
        for rows in self._bindable:
            rows.sync()

    def to(self, device: torch.device) -> None:
        """Follow the module to another device."""
        self.placement.compute = device
        self.own.to(device)
        self._idle_counters = moved(self._idle_counters, self.placement.storage)
        self._initial_counters = self._initial_counters.to(self.placement.storage)
        for rows in self.matrices:
            rows.to(device)
        self.consensus[:] = [vector.to(device) for vector in self.consensus]  # the list that the checksum refers to

    @torch.no_grad()
    def export(self) -> None:
        """Turn the module back into an ordinary one, holding the consensus model in storage of its own."""
        self.bind_consensus()
        self.own.add_up()
        self.frozen_after_fit = self.frozen_names()
        for rows in self.matrices:
            rows.release()
        self.training.detach()

    def has_state(self, client: int) -> bool:
        """Whether a client keeps anything between steps beside its rows."""
        return client == self.bound or self.training.has_any(client) or bool(self.own.state_of(client))

    def state_of(self, client: int) -> dict[str, Any]:
        """What one client keeps between steps beside its rows, as tensors and plain values."""
        is_bound = client == self.bound
        state = {"own": self.own.state_of(client), **self.training.saved(client, is_bound)}
        return {**state, "own_on_host": self.own.host_masks(client)} if self._is_accelerated else state

    def load_states(self, rows: Mapping[int, int], state: dict[str, Any]) -> None:
        """Inverse of :meth:`state_of`, for several clients.

        Args:
            rows: by client, its row in each tensor of the state.
            state: what they have together.
        """
        self.load_own_values(rows, state)
        self.training.load(rows, state)

    def load_own_values(self, rows: Mapping[int, int], state: dict[str, Any]) -> None:
        """The same without what only training needs."""
        for client, own in zip(rows, parts_of(state["own"], rows.values())):
            own |= state.get("of replica", {}).get(client, {})
            self.own.load_state_of(client, own, state.get("own_on_host", {}), self.placement.compute)
