"""Warns about running sums that change their meaning with several clients.

Values do not tell a sum from a moving average, so this reads the user's source. It never affects training.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from types import FunctionType

from lightning_fed._lightning import Callback, LightningModule, rank_zero_warn
from lightning_fed.federation.callbacks.hook_analysis import bodies_of, user_functions, writes_in_place
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.callback_hooks import Hook
from lightning_fed.federation.steps.hooks_in_use import END, IN_A_STEP, START
from lightning_fed.module_state.shared_values import is_users, names_in

ADDITIONS = {"add_", "addmm_", "addr_", "index_add_", "scatter_add_"}
CONTROLS = {"setattr", "lr_schedulers", "lr_scheduler_configs"}


def warn_of_summed_buffers(federation: Federation, module: LightningModule) -> None:
    """Warn about float buffers to which a layer adds, since the global model has their mean."""
    if federation.num_clients == 1 or federation.policy.float_buffers != "mix":
        return
    averaged = {layer.name for layer in federation.bank.buffer_layers}
    for path, layer in module.named_modules():
        own = {full.rpartition(".")[2]: full for full, _ in layer.named_buffers(path, False) if full in averaged}
        if not own or not is_users(type(layer).__module__):
            continue
        steps = [getattr(layer, name, None) for name in ("forward", "update", "training_step", START, END)]
        for function in (function for step in steps for function in user_functions(step, layer)):
            for name, term in sums_in(function) if own.keys() & names_in(function.__code__) else ():
                if name in own and not isinstance(term, ast.Constant):  # the mean of a step count is a step count
                    rank_zero_warn(
                        f"{function.__qualname__} adds to the buffer {own[name]!r}. Buffers are averaged, so the "
                        "global model gets the mean of the clients' sums, not their total, and weighting by samples "
                        "counts a client's size twice, also in a ratio of sums. If you need the sum over all data, "
                        "compute it in a pass with the final model."
                    )
                    return


def shared_counter(callback: Callback, per_client: list[Hook]) -> str | None:
    """What a callback counts in every client's turn, if it also changes the optimizer, the module or the batch."""
    hooks = [hook for owner, hook in per_client if owner is callback]
    hooks += [getattr(callback, name) for name in IN_A_STEP]
    in_turns = [function for hook in hooks for function in user_functions(hook, callback)]
    counter = next((name for function in in_turns for name, _ in sums_in(function, may_be_read=True)), None)
    around = (function for name in (START, END) for function in user_functions(getattr(callback, name), callback))
    return counter if counter is not None and any(map(affects_training, [*in_turns, *around])) else None


def nodes_in(function: FunctionType) -> list[ast.AST]:
    return [node for body in bodies_of(function) for statement in body for node in ast.walk(statement)]


def sums_in(method: FunctionType, *, may_be_read: bool = False) -> Iterator[tuple[str, ast.expr]]:
    """The attributes that a method adds to, with each term. A moving average reads the attribute first, a sum not."""
    nodes = nodes_in(method)
    reads = [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load)]
    reads += [node.target for node in nodes if isinstance(node, ast.AugAssign) and type(node.target) is ast.Attribute]
    for total, term in filter(None, map(addition_in, nodes)):
        name, itself, line = attribute_of(total), {*ast.walk(total)}, term.end_lineno or term.lineno
        is_read = any(read.attr == name and read.lineno <= line and read not in itself for read in reads)
        if name is not None and (may_be_read or not is_read):
            yield name, term


def addition_in(node: ast.AST) -> tuple[ast.expr, ast.expr] | None:
    """The operands of ``a += b``, ``a = a + b`` or ``a.add_(b)``."""
    match node:
        case ast.AugAssign(total, ast.Add(), term):
            return total, term
        case ast.Assign([target], ast.BinOp(total, ast.Add(), term)) if attribute_of(target) == attribute_of(total):
            return total, term
        case ast.Call(ast.Attribute(total, method), [*_, term]) if method in ADDITIONS:
            return total, term
    return None


def attribute_of(node: ast.AST) -> str | None:
    """The name in ``self.name``, ``self.name.data`` or ``self.name[...]``."""
    match node:
        case ast.Attribute(ast.Name("self"), name):
            return name
        case ast.Attribute(inner, "data") | ast.Subscript(inner):
            return attribute_of(inner)
    return None


def affects_training(function: FunctionType) -> bool:
    """Whether a callback's function may change more than the callback itself."""
    names = {*names_in(function.__code__)}
    for node in nodes_in(function):
        is_stored = isinstance(node, (ast.Attribute, ast.Subscript)) and isinstance(node.ctx, ast.Store)
        if not is_stored or attribute_of(node) is not None:
            continue
        if isinstance(node, ast.Attribute) or "param_groups" in names or ast.unparse(node).startswith("batch"):
            return True
    return bool(names & CONTROLS) or writes_in_place(function.__code__)
