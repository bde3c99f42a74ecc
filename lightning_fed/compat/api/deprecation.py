"""Deprecation warnings, and wrappers that let a function accept keywords that it no longer has."""

from __future__ import annotations

import inspect
from argparse import SUPPRESS
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import update_wrapper
from inspect import Parameter
from operator import attrgetter
from typing import Any, NamedTuple

from lightning_fed._lightning import rank_zero_deprecation

Function = Callable[..., Any]

# The deprecated keywords of each function that has any.
DEPRECATED_KEYWORDS: dict[Any, tuple[str, ...]] = {}


class Keyword(NamedTuple):
    """A deprecated keyword: its type for the command line, its replacement, and the value that means "not set"."""

    annotation: Any
    replacement: str
    default: Any = None


def warn(old: str, new: str) -> None:
    """Warn that ``old`` is deprecated, at the first calling line outside this package."""
    frame, level = inspect.currentframe(), 1
    while frame and frame.f_globals.get("__name__", "").split(".")[0] in ("lightning_fed", "abc", "importlib"):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` does not count these frames
        frame = frame.f_back
    frames_of_lightning = 4
    rank_zero_deprecation(f"{old} is deprecated: use {new}.", stacklevel=level + frames_of_lightning)


def renamed(old: str, old_value: Any, new: str, new_value: Any) -> Any:
    """The value of a renamed argument.

    The old keyword wins, because ``LightningCLI`` and ``load_from_checkpoint`` always pass the new one as well.
    """
    if old_value is None:
        return new_value
    warn(f"The argument `{old}`", f"`{new}`, which it overrides")
    return old_value


def declare_keywords(wrapper: Any, function: Function, keywords: Mapping[str, Keyword]) -> Any:
    """Give ``wrapper`` the signature of ``function`` plus ``keywords``: ``LightningCLI`` reads its options there."""
    update_wrapper(wrapper, function)
    signature = inspect.signature(function)
    added = [
        Parameter(name, Parameter.KEYWORD_ONLY, default=keyword.default, annotation=keyword.annotation | None)
        for name, keyword in keywords.items()
    ]
    replacements = {keyword.replacement for keyword in keywords.values()}
    current, optional = [], False
    for parameter in signature.parameters.values():
        optional |= parameter.name in replacements  # the old keyword can stand in for a required argument
        required = parameter.default is Parameter.empty and parameter.kind is Parameter.POSITIONAL_OR_KEYWORD
        current.append(parameter.replace(default=None) if optional and required else parameter)
    wrapper.__signature__ = signature.replace(parameters=sorted([*current, *added], key=lambda each: each.kind))
    wrapper.__annotations__ = function.__annotations__ | {each.name: each.annotation for each in added}
    if function.__name__ == "__init__":  # for --help
        lines = [f"    {name}: deprecated, use {keyword.replacement}." for name, keyword in keywords.items()]
        wrapper.__doc__ = "\n".join(["", "Args:", *lines])
    DEPRECATED_KEYWORDS[wrapper] = tuple(keywords)
    return wrapper


def with_renamed_keyword(function: Function, old: str, new: str, annotation: Any = object) -> Any:
    """Wrap ``function`` so that it accepts ``old`` for its argument ``new``."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if (value := kwargs.pop(old, None)) is not None:
            kwargs[new] = renamed(old, value, new, None)
        return function(*args, **kwargs)

    return declare_keywords(wrapper, function, {old: Keyword(annotation, new)})


def rename_keyword(cls: type, method: str, old: str, new: str, annotation: Any = object) -> None:
    """Let a method accept ``old`` for its argument ``new``."""
    setattr(cls, method, with_renamed_keyword(getattr(cls, method), old, new, annotation))


def translate_constructor(cls: Any, keywords: Mapping[str, Keyword], translate: Function) -> None:
    """Let a constructor accept deprecated keywords.

    Args:
        cls: the class to change.
        keywords: the deprecated keywords.
        translate: called with the instance, the deprecated arguments and the other arguments, which it updates in
            place. It may return another class whose constructor is to run instead.
    """
    current = cls.__init__
    signature = inspect.signature(current)

    # `constructor_settings` records the `kwargs` of consecutive frames named `__init__`.
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        other = None
        if old := {name: kwargs.pop(name) for name in keywords if name in kwargs}:
            signature.bind(self, *args, **kwargs)  # rejects surplus and duplicate arguments
            kwargs.update(zip(list(signature.parameters)[1:], args))
            args, other = (), translate(self, old, kwargs)
        (other.__init__ if other else current)(self, *args, **kwargs)

    cls.__init__ = declare_keywords(__init__, current, keywords)


@contextmanager
def temporary_signature(function: Any, signature: inspect.Signature) -> Iterator[None]:
    """Let a function report another signature."""
    before, function.__signature__ = inspect.signature(function), signature
    try:
        yield
    finally:
        function.__signature__ = before


@contextmanager
def without_deprecated_defaults() -> Iterator[None]:
    """While parsing, leave deprecated keywords out of a config unless the user has set them."""
    with ExitStack() as stack:
        for function, names in DEPRECATED_KEYWORDS.items():
            signature = inspect.signature(function)
            parameters = [p.replace(default=SUPPRESS) if p.name in names else p for p in signature.parameters.values()]
            stack.enter_context(temporary_signature(function, signature.replace(parameters=parameters)))
        yield


class OldAttribute:
    """A deprecated attribute. Unlike a property, it leaves subclasses free to use the name for their own values."""

    def __init__(self, old: str, new: str, read: Function) -> None:
        self.old, self.new, self.read = old, new, read

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is None:
            return self
        warn(f"`{type(instance).__name__}.{self.old}`", f"`{self.new}`")
        return self.read(instance)


def attach(cls: type, **members: Any) -> None:
    """Add members to a class."""
    for name, member in members.items():
        setattr(cls, name, member)


def on_subclass(base: Any, adapt: Callable[[Any], None]) -> None:
    """Call ``adapt`` with every subclass of ``base`` that is defined from now on."""
    own = vars(base).get("__init_subclass__")

    def __init_subclass__(cls: Any, /, **kwargs: Any) -> None:
        (own.__get__(None, cls) if own else super(base, cls).__init_subclass__)(**kwargs)
        adapt(cls)

    base.__init_subclass__ = classmethod(__init_subclass__)


def rename_attribute(cls: type, old: str, new: str, read: Function | None = None) -> None:
    """Let ``old`` be read on instances of a class: as the dotted attribute ``new``, or through ``read``."""
    setattr(cls, old, OldAttribute(old, new, read or attrgetter(new)))
