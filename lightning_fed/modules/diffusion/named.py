"""Small settings that are objects in Python, and a mapping or a name in a config, a command line or a checkpoint."""

from __future__ import annotations

import dataclasses
import difflib
from collections.abc import Mapping
from typing import Any, ClassVar, Self


class Grouped:
    """The base of frozen dataclasses that hold the settings of one thing.

    ``Group.of({"field": 1.0})`` and ``Group.of(Group(1.0))`` are the same, ``Group.of(None)`` has all defaults.
    """

    @classmethod
    def of(cls, choice: Any, setting: str) -> Self:
        """The object that a setting means.

        Args:
            choice: an object of this class, a mapping of its fields, or None.
            setting: the name of the setting, for the error.

        Raises:
            ValueError: if it is none of them, or there is no such field.
        """
        if isinstance(choice, cls):
            return choice
        if choice is not None and not isinstance(choice, Mapping):
            raise ValueError(f"{setting}={choice!r} must be a mapping of {cls.field_names()}.")
        return cls.made_of(dict(choice or {}), setting)

    @classmethod
    def field_names(cls) -> list[str]:
        """Their names."""
        return [field.name for field in dataclasses.fields(cls)]  # type: ignore[arg-type]

    @classmethod
    def made_of(cls, fields: dict[str, Any], setting: str) -> Self:
        """An object with these fields.

        Raises:
            ValueError: if there is none of a name, or one is missing.
        """
        if unknown := fields.keys() - set(cls.field_names()):
            raise ValueError(
                f"{setting} has no {sorted(map(str, unknown))}; it takes {cls.field_names() or 'no settings'}."
            )
        try:
            return cls(**fields)
        except TypeError as error:
            raise ValueError(f"{setting} needs other settings: {error}.") from error

    def plain(self) -> dict[str, Any]:
        """What :meth:`of` makes an equal object of, without classes, for checkpoints that load safely."""
        return dataclasses.asdict(self)  # type: ignore[call-overload]


class Named(Grouped):
    """The base of families of small frozen dataclasses that are chosen by name.

    The family is the class that derives from this one directly; its members set ``name``. ``Family.of("member")``,
    ``Family.of({"name": "member", "field": 1.0})`` and ``Family.of(Member(1.0))`` are the same.
    """

    name: ClassVar[str] = ""

    @classmethod
    def members(cls) -> dict[str, type[Self]]:
        """The classes of this family, by name."""
        found: dict[str, type[Self]] = {cls.name: cls} if cls.name else {}
        for subclass in cls.__subclasses__():
            found |= subclass.members()
        return found

    @classmethod
    def of(cls, choice: Self | str | Mapping[str, Any], setting: str) -> Self:
        """The object that a setting means.

        Args:
            choice: a member, its name, or a mapping of ``name`` and its fields.
            setting: the name of the setting, for the error.

        Raises:
            ValueError: if there is no such member or field; the nearest names are offered.
        """
        if isinstance(choice, cls):
            return choice
        fields = {"name": choice} if isinstance(choice, str) else dict(choice) if isinstance(choice, Mapping) else {}
        name, members = fields.pop("name", None), cls.members()
        if name not in members:
            near = difflib.get_close_matches(str(name), members, n=2, cutoff=0.5)
            offer = f"did you mean {' or '.join(map(repr, near))}? " if near else ""
            raise ValueError(f"{setting}={choice!r} is unknown: {offer}There are {', '.join(map(repr, members))}.")
        return members[name].made_of(fields, f"{setting}: {name!r}")

    def plain(self) -> dict[str, Any]:
        """What :meth:`of` makes an equal object of, without classes, for checkpoints that load safely."""
        return {"name": self.name, **super().plain()}
