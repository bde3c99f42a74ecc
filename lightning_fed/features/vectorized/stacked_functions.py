"""What some torch functions do while ``torch.func.vmap`` runs a training step for many clients at once.

Layers with a rule in ``stacked_layers.py`` use it. Random functions are called client by client, so that each draws
what it would draw alone, on whichever rank and beside whomever.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch._functorch.pyfunctorch import VmapInterpreter
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_map, tree_unflatten

from lightning_fed.features.vectorized.below_vmap import Below, _functorch, batched, current_vmap, unwrapped
from lightning_fed.features.vectorized.interleaved import accepts_interleaved, as_alone, mark_like, mark_of
from lightning_fed.features.vectorized.stacked_layers import STACKED_FUNCTIONS, is_interleaved

RANDOM_NAMES = {
    torch: "alpha_dropout bernoulli binomial dropout feature_alpha_dropout feature_dropout multinomial normal poisson "
    "rand rand_like randint randint_like randn randn_like randperm rrelu",
    F: "alpha_dropout dropout dropout1d dropout2d dropout3d feature_alpha_dropout gumbel_softmax rrelu",
    Tensor: "bernoulli bernoulli_ cauchy_ exponential_ geometric_ log_normal_ multinomial normal_ random_ uniform_",
}
RANDOM_FUNCTIONS = {getattr(owner, name) for owner, names in RANDOM_NAMES.items() for name in names.split()}
# These are random only if they are told to drop something.
ATTENTION_FUNCTIONS = {F.scaled_dot_product_attention, F.multi_head_attention_forward}
SPECIAL_FUNCTIONS = STACKED_FUNCTIONS.keys() | RANDOM_FUNCTIONS | ATTENTION_FUNCTIONS


class ClientGenerators:
    """The random streams of a group's clients, each as if that client ran alone.

    Args:
        seeds: one a client, asked for when the first number is drawn.
        device: which numbers are drawn there as well as on the CPU.
    """

    def __init__(self, seeds: Callable[[], Sequence[int]], device: torch.device) -> None:
        self._seeds = seeds
        self._generators = [torch.default_generator]
        if device.type == "cuda":
            self._generators.append(torch.cuda.default_generators[device.index or 0])
        self._states: list[list[Tensor]] | None = None

    @contextmanager
    def of_client(self, number: int) -> Iterator[None]:
        """Inside, torch draws from the streams of the group's client ``number``."""
        if self._states is None:
            self._states = [self._initial_states(seed) for seed in self._seeds()]
        before = [generator.get_state() for generator in self._generators]
        for generator, state in zip(self._generators, self._states[number]):
            generator.set_state(state)
        try:
            yield
        finally:
            self._states[number] = [generator.get_state() for generator in self._generators]
            for generator, state in zip(self._generators, before):
                generator.set_state(state)

    def _initial_states(self, seed: int) -> list[Tensor]:
        return [torch.Generator(generator.device).manual_seed(seed).get_state() for generator in self._generators]


class StackedFunctions(TorchFunctionMode):
    """A context around ``torch.func.vmap``, inside which functions know that they serve a vectorized group.

    Args:
        num_clients: of the group.
        generators: the clients' random streams.
    """

    def __init__(self, num_clients: int, generators: ClientGenerators) -> None:
        super().__init__()
        self.num_clients = num_clients
        self.generators = generators
        self._vmap: VmapInterpreter | None = None
        self._has_interleaved = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if not self._has_interleaved and func is not F.conv2d:
            return self._call(func, args, kwargs)
        is_ours = _functorch.maybe_current_level() == 1
        keeps_layout = is_ours and bool(args) and accepts_interleaved(func, (*args, *kwargs.values()))
        args = as_alone(args, makes_copy=is_ours and not keeps_layout)
        kwargs = {name: as_alone(value, makes_copy=is_ours and not keeps_layout) for name, value in kwargs.items()}
        result = self._call(func, args, kwargs)
        if keeps_layout and isinstance(result, Tensor) and (func is F.conv2d or mark_of(args[0])):
            self._vmap = self._vmap or current_vmap()
            if (stacked := unwrapped(self._vmap, result)) is not None and is_interleaved(stacked):
                mark_like(result, args[0])
                self._has_interleaved = True
        return result

    def _call(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        # In transforms that the user has added inside, functions are left alone.
        if func in SPECIAL_FUNCTIONS and _functorch.maybe_current_level() == 1:
            vmap = self._vmap = self._vmap or current_vmap()
            if func in STACKED_FUNCTIONS:
                result = STACKED_FUNCTIONS[func](vmap, *args, **kwargs)
            else:
                result = self._draw(vmap, func, args, kwargs) if is_random(func, args, kwargs) else NotImplemented
            if result is not NotImplemented:
                return result
        return func(*args, **kwargs)

    def _draw(
        self, vmap: VmapInterpreter, func: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call a random function client by client.

        Raises:
            RuntimeError: if it should fill a tensor that clients share.
        """
        in_place = getattr(func, "__name__", "").endswith("_")
        if in_place and not _functorch.is_batchedtensor(args[0]):
            raise RuntimeError(
                f"{func.__name__} fills a tensor that was made inside the step with one value for all clients: draw a "
                "new tensor (torch.randn, torch.rand_like, ...) instead of filling an empty one."
            )
        leaves, structure = tree_flatten((args, kwargs))
        tensors = [unwrapped(vmap, leaf) for leaf in leaves]
        outputs = []
        with Below():
            for number in range(self.num_clients):
                own = [leaf if tensor is None else tensor[number] for leaf, tensor in zip(leaves, tensors)]
                own_args, own_kwargs = tree_unflatten(own, structure)
                with self.generators.of_client(number):
                    outputs.append(func(*own_args, **own_kwargs))
            stacked = None if in_place else tree_map(lambda *values: stack(values), *outputs)
        return args[0] if in_place else tree_map(partial(batched, vmap), stacked)


def stack(values: Sequence[Any]) -> Any:
    """Clients' results as one, each in its layout, which orders a later dropout's draws. Other values: the first."""
    if not isinstance(first := values[0], Tensor):
        return first
    if first.is_contiguous():
        return torch.stack(tuple(values))
    order = sorted(range(first.dim()), key=first.stride, reverse=True)
    stacked = torch.stack([value.permute(order) for value in values])
    return stacked.permute(0, *(1 + order.index(dim) for dim in range(first.dim())))


def is_random(func: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether this call draws random numbers."""
    if func in ATTENTION_FUNCTIONS:
        position = 4 if func is F.scaled_dot_product_attention else 10
        probability = kwargs.get("dropout_p", args[position] if len(args) > position else 0.0)
        trains = func is F.scaled_dot_product_attention or kwargs.get("training", True)
        return bool(probability) and bool(trains)
    return func in RANDOM_FUNCTIONS and kwargs.get("training", True) is not False
