"""Rejects the torch calls that would act differently under vmap than for a single client, before they run."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, NoReturn, cast

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import first_line
from lightning_fed.features.vectorized.below_vmap import Below, _functorch, batched, current_vmap
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators, StackedFunctions, is_random
from lightning_fed.federation.steps.vectorizable import CannotVectorize

AUTOGRAD = {
    *("requires_grad", "requires_grad_", "grad", "_grad", "grad_fn", "is_leaf", "output_nr", "_version", "backward"),
    *("retain_grad", "retains_grad", "register_hook", "register_post_accumulate_grad_hook", "_backward_hooks"),
}
ALIASES = {"numpy", "__array__"}  # through which later writes would not be seen
WRITES = {"__set__", "__setitem__", *ALIASES} | {
    f"__i{name}__" for name in ("add", "sub", "mul", "div", "floordiv", "mod", "pow", "and", "or", "xor")
}
CHECKED = AUTOGRAD | WRITES | {"__get__"}


class PureFunctions(StackedFunctions):
    """The function mode of a vectorized step.

    Args:
        num_clients: of the group.
        generators: the clients' random streams.
        stacked: the module's own parameters and buffers, which hold the values of all clients meanwhile.
        inputs: the minibatches and whatever else is passed to vmap, and must not be written.
        shared: returns the tensors that all clients share, which must not be written either.

    Attributes:
        failure: the first one. The step may have caught it, and then all clients have taken the wrong path.
    """

    def __init__(
        self,
        num_clients: int,
        generators: ClientGenerators,
        stacked: Iterable[Tensor],
        inputs: Any,
        shared: Callable[[], Iterable[Any]],
    ) -> None:
        super().__init__(num_clients, generators)
        self._stacked, self._inputs, self._shared = {*map(id, stacked)}, inputs, shared
        self.failure: str | None = None

    def refuse(self, action: str) -> NoReturn:
        """Fail the step, which does what ``action`` says."""
        self.failure = self.failure or action
        raise CannotVectorize(action)

    def _call(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        name, first = getattr(func, "__name__", ""), args[0] if args else kwargs.get("tensor")
        if not self._stacked.isdisjoint(map(id, (*args, *first) if isinstance(first, list | tuple) else args)):
            self.refuse("keeps its own reference to a parameter or a buffer")
        if name in CHECKED or name[-1:] == "_" != name[-2:-1] or kwargs.get("inplace"):
            if name == "__get__" and func == cast(Any, Tensor.data).__get__ and _functorch.is_batchedtensor(first):
                with Below():
                    data = _functorch.get_unwrapped(first).data.movedim(_functorch.maybe_get_bdim(first), 0)
                return batched(current_vmap(), data)
            self._check(func, name, first)
        if kwargs.get("generator") not in (None, torch.default_generator):
            self.refuse("draws from its own `torch.Generator`")
        if kwargs.get("inplace") and is_random(func, args, kwargs) and not _functorch.is_batchedtensor(first):
            self.refuse(f"applies `{name}` in place to a tensor that is the same for all clients")
        if kwargs.get("out") is not None:
            self._check_write(kwargs["out"])
        try:
            result = super()._call(func, args, kwargs)
        except RuntimeError as error:
            if self.failure is None and name != "untyped_storage":  # which a patched `Tensor.data` tries
                self.failure = f"calls `{name}`, which fails under vmap: {first_line(error).split('. ')[0]}"
            raise
        if func in (F.embedding, F.one_hot) and args:
            warn_of_range(name, args[0], len(args[1]) if func is F.embedding else result.shape[-1])
        return result

    def _check(self, func: Any, name: str, first: Any) -> None:
        is_read, owner = name == "__get__", getattr(func, "__self__", None)
        name = getattr(owner, "__name__", name) if name in ("__get__", "__set__") else name
        if name in AUTOGRAD:
            tensors = [each for each in tree_leaves(first) if isinstance(each, Tensor)]
            is_same = is_read and name == "requires_grad" and not _functorch.is_batchedtensor(first)
            if not (is_same or all(map(_functorch.is_gradtrackingtensor, tensors))):  # torch.func has its own graph
                self.refuse(f"uses autograd's state (`{name}`), which vmap hides")
        elif not (is_read or (name in ALIASES and _functorch.is_batchedtensor(first))):
            self._check_write(first)

    def _check_write(self, target: Any) -> None:
        for tensor in (target,) if isinstance(target, Tensor) else filter(torch.is_tensor, tree_leaves(target)):
            inner = tensor
            while _functorch.is_functorch_wrapped_tensor(inner):
                inner = _functorch.get_unwrapped(inner)
            if inner is not tensor and not addresses_of([inner]).isdisjoint(self._of_inputs):
                self.refuse("changes its minibatch or a parameter in place")
            if not _functorch.is_batchedtensor(tensor) and not addresses_of([inner]).isdisjoint(self._of_shared):
                self.refuse("changes a tensor in place that is neither a persistent buffer nor its own")

    @cached_property
    def _of_inputs(self) -> set[int]:
        return addresses_of(tree_leaves(self._inputs))

    @cached_property
    def _of_shared(self) -> set[int]:
        return addresses_of(self._shared())


def warn_of_range(name: str, indices: Tensor, size: int) -> None:
    """vmap's rules check no bounds: an embedding reads another client's row, and ``one_hot`` returns zeros."""
    while _functorch.is_functorch_wrapped_tensor(indices):
        indices = _functorch.get_unwrapped(indices)
    if indices.is_cpu and ((indices < 0) | (indices >= size)).any():  # a GPU would have to synchronize
        rank_zero_warn(
            f"`{name}` got an index outside 0 to {size - 1}, so vectorized clients train on wrong values. Correct the "
            "data or the size; clients_per_step=1 raises an error at that minibatch."
        )


def addresses_of(values: Iterable[Any]) -> set[int]:
    """Of the memory of the dense tensors among some values, and of the sparse ones themselves."""
    tensors = (each for each in values if isinstance(each, Tensor))
    return {each.untyped_storage()._cdata if torch._C._has_storage(each) else id(each) for each in tensors}
