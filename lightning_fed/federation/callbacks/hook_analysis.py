"""Finds out from a hook's code, without running it, whether it reads an argument and which names it uses."""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType
from typing import Any

from lightning_fed.module_state.objects import closure_of
from lightning_fed.module_state.shared_values import names_in

UNKNOWN: Any = object()  # the value of an expression that cannot be evaluated here
MAX_CALLS = 8  # through which an argument is followed
LIBRARIES = {"lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities", "lightning_fed", "torch"}


@dataclass(frozen=True, eq=False)
class Argument:
    """Stands for the argument in question.

    Attributes:
        is_read_by: whether accessing an attribute of this name counts as reading the argument.
    """

    is_read_by: Callable[[str], bool] = lambda name: True


def reads(function: Any, args: Sequence[Any], kwargs: dict[str, Any] | None = None, calls: int = MAX_CALLS) -> bool:
    """Whether a call may read the :class:`Argument` among its arguments.

    Passing it on to a function that ignores it, such as a parent's hook, is not reading. In doubt, it is read.
    """
    kwargs = kwargs or {}
    if isinstance(function, partial):
        return reads(function.func, [*function.args, *args], function.keywords | kwargs, calls)
    if isinstance(function, MethodType):
        return reads(function.__func__, [function.__self__, *args], kwargs, calls)
    if not isinstance(function, FunctionType):
        call = inspect.getattr_static(type(function), "__call__", None)
        return not isinstance(call, FunctionType) or reads(call, [function, *args], kwargs, calls)
    try:
        bound = inspect.signature(function, follow_wrapped=False).bind_partial(*args, **kwargs)
    except TypeError:
        return True
    bound.apply_defaults()
    if not loaded_variables(function.__code__) & {name for name, value in bound.arguments.items() if holds(value)}:
        return False
    bodies = bodies_of(function) if calls else []
    return not bodies or any(Frame(function, bound.arguments, calls - 1).reads_any(body) for body in bodies)


def holds(value: Any) -> bool:
    """Whether a value is the argument, or the ``*args`` or ``**kwargs`` that contain it."""
    entries = value if type(value) is tuple else value.values() if type(value) is dict else [value]
    return any(type(entry) is Argument for entry in entries)


class Frame:
    """A call of a function, with those values of its variables that are known."""

    def __init__(self, function: FunctionType, arguments: dict[str, Any], calls: int) -> None:
        code = function.__code__
        self._calls, self._self = calls, next(iter(arguments.values()), UNKNOWN)
        self._values = function.__globals__ | dict.fromkeys(code.co_varnames + code.co_cellvars, UNKNOWN) | arguments
        self._values.update(closure_of(function))

    def reads_any(self, nodes: Sequence[ast.AST] | Iterator[ast.AST]) -> bool:
        return any(map(self._reads, nodes))

    def _reads(self, node: ast.AST) -> bool:
        if isinstance(node, ast.Call):
            return self._call_reads(node)
        if isinstance(node, ast.Assign) and len(node.targets) == 1 and self._unpack(node.targets[0], node.value):
            return False
        if isinstance(node, ast.AugAssign) and holds(self._value(node.target)):
            return True
        if isinstance(node, ast.Attribute) and type(owner := self._value(node.value)) is Argument:
            return owner.is_read_by(node.attr)
        is_loaded = isinstance(node, (ast.Name, ast.Subscript)) and isinstance(node.ctx, ast.Load)
        if is_loaded and (value := self._value(node)) is not UNKNOWN:
            return holds(value)
        return self.reads_any(ast.iter_child_nodes(node))

    def _call_reads(self, call: ast.Call) -> bool:
        nodes = [
            node.value if isinstance(node, (ast.Starred, ast.keyword)) else node for node in call.args + call.keywords
        ]
        others = [node for node in nodes if not holds(self._value(node))]
        if self.reads_any([call.func, *others]):
            return True
        if len(others) == len(nodes):
            return False
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        for node, value in zip([*call.args, *call.keywords], map(self._value, nodes)):
            if isinstance(node, ast.Starred) and type(value) is tuple:
                args += value
            elif isinstance(node, ast.keyword) and node.arg is None and type(value) is dict:
                kwargs |= value
            elif isinstance(node, ast.Starred) or (holds(value) and type(value) is not Argument):
                return True
            elif isinstance(node, ast.keyword):
                kwargs |= {} if node.arg is None else {node.arg: value}
            else:
                args.append(value)
        return reads(self._value(call.func), args, kwargs, self._calls)

    def _unpack(self, target: ast.expr, source: ast.expr) -> bool:
        """Follow ``trainer, module, *_ = args``; False for any other assignment."""
        values = self._value(source)
        if not (isinstance(target, ast.Tuple) and type(values) is tuple and holds(values)):
            return False
        entries, names = [*values], [*target.elts]
        for place, name in enumerate(target.elts):
            if isinstance(name, ast.Starred):
                rest = slice(place, len(entries) - len(names) + place + 1)
                entries[rest], names[place] = [tuple(entries[rest])], name.value
        variables = [name.id for name in names if isinstance(name, ast.Name)]
        self._values.update(zip(variables, entries) if len(variables) == len(entries) else ())
        return len(variables) == len(entries)

    def _value(self, node: ast.AST) -> Any:
        """The value of a variable, an attribute, ``super()`` or a constant subscript of a tuple."""
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            if isinstance(node, ast.Name):
                return self._values[node.id]
            if isinstance(node, ast.Attribute) and (owner := self._value(node.value)) is not UNKNOWN:
                if type(owner) is super or type(inspect.getattr_static(owner, node.attr)) is not property:
                    return getattr(owner, node.attr)
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "super":
                return super(*([*map(self._value, node.args)] or [self._values["__class__"], self._self]))
            elif isinstance(node, ast.Subscript) and type(entries := self._value(node.value)) is tuple:
                entry = entries[constant_index(node.slice)]
                return None if entry is UNKNOWN else entry  # whatever it is, it is not the argument
        return UNKNOWN


def constant_index(node: ast.expr) -> Any:
    if isinstance(node, ast.Slice):
        return slice(*(part and ast.literal_eval(part) for part in (node.lower, node.upper, node.step)))
    return ast.literal_eval(node)


@lru_cache(maxsize=256)
def loaded_variables(code: CodeType) -> frozenset[str]:
    """The local variables that some instruction or a nested function loads."""
    values = [each.argval for each in dis.get_instructions(code) if "LOAD_FAST" in each.opname]
    return frozenset(name for value in values for name in (value if isinstance(value, tuple) else [value])).union(
        code.co_cellvars
    )


def bodies_of(function: FunctionType) -> list[Sequence[ast.AST]]:
    """A function's syntax trees: none without its source, and several if lambdas share its line."""
    code = function.__code__
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    return functions_in(source).get((code.co_firstlineno, code.co_argcount), [])


@lru_cache(maxsize=16)
def functions_in(source: str) -> dict[tuple[int, int], list[Sequence[ast.AST]]]:
    """The bodies of a file's functions, by first line and number of positional parameters; decorators rename code."""
    found: dict[tuple[int, int], list[Sequence[ast.AST]]] = {}
    with suppress(SyntaxError):  # a notebook's cell, or a file that was edited since
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, (ast.FunctionDef, ast.Lambda)):
                line = min(each.lineno for each in [node, *getattr(node, "decorator_list", ())])
                body = node.body if isinstance(node.body, list) else [node.body]
                found.setdefault((line, len(node.args.posonlyargs + node.args.args)), []).append(body)
    return found


def is_of_library(function: FunctionType) -> bool:
    """Whether a function is part of Lightning, torch or this package."""
    return function.__globals__.get("__name__", "").partition(".")[0] in LIBRARIES


def user_functions(hook: Any, owner: object) -> list[FunctionType]:
    """A hook's code outside the libraries, with the methods of its owner and the functions of its file that it uses."""
    found: dict[int, Any] = {}
    pending, classes = [hook], [*type(owner).__mro__]
    while pending:
        value = pending.pop()
        if id(value) in found:
            continue
        found[id(value)] = value
        if isinstance(value, partial):
            pending += [value.func, *value.args]
        elif isinstance(value, (MethodType, staticmethod, classmethod)):
            classes += type(getattr(value, "__self__", owner)).__mro__
            pending.append(value.__func__)
        elif isinstance(value, property):
            pending.append(value.fget)
        elif isinstance(value, FunctionType):
            pending += [inner for _, inner in closure_of(value)]  # where decorators keep the function
            for name in () if is_of_library(value) else names_in(value.__code__):
                pending += [vars(cls)[name] for cls in classes if name in vars(cls)]
                if getattr(helper := value.__globals__.get(name), "__module__", None) == value.__module__:
                    pending.append(helper)
    return [value for value in found.values() if isinstance(value, FunctionType) and not is_of_library(value)]


def writes_in_place(code: CodeType) -> bool:
    """Whether some code calls an in-place method such as ``clamp_``, or assigns to a tensor's ``data``."""
    names = {*names_in(code)}
    if "load_state_dict" in names or any(name.endswith("_") and not name.startswith("_") for name in names):
        return True
    stores = {(each.opname, each.argval) for each in dis.get_instructions(code)}
    assigns_items = {("STORE_SUBSCR", None), ("STORE_SLICE", None)} & stores
    return ("STORE_ATTR", "data") in stores or ("data" in names and bool(assigns_items))
