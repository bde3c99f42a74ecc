"""Argument validation, with messages that name the argument, its value and the fix.

Each check takes keyword arguments and raises ``ValueError`` for the first with a wrong type or value. ``True`` is
rejected as a number and ``5.0`` as an integer, because both are usually mistakes.
"""

from __future__ import annotations

import math
import os
import reprlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from hashlib import blake2b
from numbers import Integral, Real
from pathlib import Path
from typing import Any

from lightning_fed._lazy import import_all

MAX_CLIENTS = 5_000_000
MAX_FILE_BYTES = 500_000_000  # of a table, a graph or an attribute file

# Names from papers and other libraries, and the options that mean the same here, in order of preference.
SYNONYMS = {
    (
        "clients_per_round",
        "num_clients_per_round",
        "client_num_per_round",
        "min_fit_clients",
        "cohort_size",
        "sample_size",
    ): ("cohort_size", "sample_size"),
    ("fraction_fit", "fraction_train", "client_fraction", "participation_rate", "join_ratio"): ("cohort_fraction",),
    ("clients", "total_clients", "num_users", "num_supernodes", "num_partitions"): ("num_clients",),
    ("epochs", "epochs_per_round"): ("local_epochs",),
    ("inner_steps", "steps_per_round", "sync_every"): ("local_steps",),
    ("proximal_mu",): ("mu",),
    ("learning_rate",): ("lr",),
    ("graph",): ("topology",),
    ("aggregator",): ("robust",),
}
ROUND_COUNTS = ("rounds", "num_rounds", "n_rounds", "max_rounds", "num_server_rounds", "comm_round", "global_rounds")


def given(**settings: Any) -> dict[str, Any]:
    """Those settings that are not None, for settings of which None stands for a default."""
    return {name: value for name, value in settings.items() if value is not None}


def first_line(error: BaseException) -> str:
    """What an error says before it explains, as torch does for many lines."""
    return str(error).strip().partition("\n")[0]


def suggestion(name: str, options: Collection[str]) -> str:
    """Suggest a replacement for an unknown option, by meaning or else by spelling; empty if there is none."""
    if name in ROUND_COUNTS:
        return "set the Trainer's max_epochs (an epoch has rounds_per_epoch rounds)."
    meanings = next((ours for theirs, ours in SYNONYMS.items() if name in theirs), None)
    if meanings is None:
        matches = get_close_matches(name, options, n=1)
    else:  # a similar spelling would mislead: clients_per_step does not sample clients
        matches = [option for option in meanings if option in options]
        if not matches and "participation" in options and meanings[0].startswith("cohort_"):
            matches = ["participation"]
    return f"did you mean {matches[0]}?" if matches else ""


def check_known(unknown: Mapping[str, Any], known: Iterable[str]) -> None:
    """Reject unknown arguments.

    Args:
        unknown: these settings, by name.
        known: names of the valid arguments.

    Raises:
        TypeError: as Python does, naming the first one and the setting that was meant.
    """
    if unknown:
        name, *_ = unknown
        options = sorted(set(known) - unknown.keys())
        fix = suggestion(name, options) or f"the options are {', '.join(options)}."
        raise TypeError(f"got an unexpected keyword argument {name!r}: {fix}")


def check_counts(least: int = 1, /, **counts: Any) -> None:
    """Reject a value that is not a whole number, or is below ``least``.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, count in counts.items():
        if not _is(Integral, count):
            raise ValueError(f"{name}={count!r} must be a whole number of at least {least}.")
        if count < least:
            raise ValueError(f"{name}={count} must be at least {least}.")


def check_num_clients(num_clients: Any) -> None:
    """Reject a number of clients that is not a whole number from 1 to ``MAX_CLIENTS``, before anything is allocated.

    Raises:
        ValueError: naming the value and the limit.
    """
    check_counts(num_clients=num_clients)
    if num_clients > MAX_CLIENTS:
        raise ValueError(f"num_clients={num_clients} is above the limit of {MAX_CLIENTS:,}. Use fewer clients.")


def check_counts_or(*words: str, **counts: Any) -> None:
    """Reject a value that is neither a whole number of at least 1 nor one of ``words``.

    Raises:
        ValueError: naming the setting, its value and the words.
    """
    for name, count in counts.items():
        if isinstance(count, str) and count not in words:
            raise ValueError(
                f"{name}={count!r} must be a whole number of at least 1, or {' or '.join(map(repr, words))}."
            )
        if not isinstance(count, str):
            check_counts(**{name: count})


def check_numbers(interval: str = "(-inf, inf)", /, **numbers: Any) -> None:
    """Reject a value that is not a number in an interval such as ``"(0, 1]"``; NaN is in none.

    Raises:
        ValueError: naming the setting, its value and the interval.
    """
    low, high = map(float, interval[1:-1].split(","))
    wanted = {"(-inf, inf)": "a finite number", "[-inf, inf]": "a number"}.get(interval, f"a number in {interval}")
    for name, number in numbers.items():
        if not _is(Real, number) or math.isnan(number):
            raise ValueError(f"{name}={number!r} must be {wanted}.")
        above = number >= low if interval[0] == "[" else number > low
        below = number <= high if interval[-1] == "]" else number < high
        if not (above and below):
            raise ValueError(f"{name}={number} must be in {interval}.")


def check_seconds(**durations: Any) -> None:
    """Reject durations that are not positive, or not finite.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, seconds in durations.items():
        if not _is(Real, seconds) or not 0 < seconds < math.inf:
            raise ValueError(f"{name}={seconds!r} must be more than 0 seconds, and finite.")


def check_choice(name: str, choice: Any, *choices: str) -> None:
    """Reject a value that is not among ``choices``.

    Raises:
        ValueError: naming the setting, its value and the choices.
    """
    if not isinstance(choice, str) or choice not in choices:
        raise ValueError(f"{name}={choice!r} is not one of {choices}.")


def check_flags(**flags: Any) -> None:
    """Reject a value that is neither True nor False: the word ``"false"`` would count as True.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, flag in flags.items():
        if not isinstance(flag, bool):
            raise ValueError(f"{name}={flag!r} must be True or False.")


def check_names(**names: Any) -> None:
    """Reject names that are empty or not strings.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, text in names.items():
        if not isinstance(text, str) or not text:
            raise ValueError(f"{name}={text!r} must be a non-empty string.")


def check_paths(**paths: Any) -> None:
    """Reject a value that is not a path. Whether there is such a file is for the reader to find out.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, path in paths.items():
        if not isinstance(path, (str, os.PathLike)) or not os.fspath(path):
            raise ValueError(f"{name}={path!r} must be a path.")


def content_of(path: str | os.PathLike[str]) -> str:
    """Words that tell a file by what it holds, for the ``repr`` of a setting that is read from one."""
    try:
        if Path(path).stat().st_size > MAX_FILE_BYTES:  # its reader rejects it
            return "too large"
        return f"content {blake2b(Path(path).read_bytes(), digest_size=4).hexdigest()}"
    except OSError:
        return "no file"


def check_kinds(kind: type | tuple[type, ...], /, **objects: Any) -> None:
    """Reject objects of another class.

    Raises:
        ValueError: naming the setting, its value and the class.
    """
    kinds = kind if isinstance(kind, tuple) else (kind,)
    wanted = " or ".join(each.__name__ for each in kinds)
    for name, value in objects.items():
        if not isinstance(value, kind):
            raise ValueError(f"{name}={value!r} must be a {wanted}{_object_meant(value, kinds)}.")


def check_arrays(**arrays: Any) -> None:
    """Reject a value that is not a list, tuple, range, array, tensor or pandas column.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, array in arrays.items():
        is_array = hasattr(array, "__array__") and getattr(array, "ndim", 1) > 0
        if not (is_array or isinstance(array, Sequence)) or isinstance(array, (str, bytes)):
            raise ValueError(f"{name}={reprlib.repr(array)} must be a list, an array, a tensor or a pandas Series.")


def check_callables(**functions: Any) -> None:
    """Reject a value that cannot be called.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, function in functions.items():
        if not callable(function):
            raise ValueError(f"{name}={function!r} must be a function.")


def check_pairs(interval: str, /, **pairs: Any) -> None:
    """Reject a value that is not two numbers in an interval.

    Raises:
        ValueError: naming the setting, its value and the interval.
    """
    for name, pair in pairs.items():
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise ValueError(f"{name}={pair!r} must be two numbers in {interval}.")
        for number in pair:
            try:
                check_numbers(interval, **{name: number})
            except ValueError:
                raise ValueError(f"{name}={pair!r} must be two numbers in {interval}.") from None


def _object_meant(value: Any, kinds: Iterable[type]) -> str:
    """The end of a message, if somebody has passed a class, or its name in any spelling, instead of an object."""
    name = value.__name__ if isinstance(value, type) else value
    import_all()
    derived: type
    for kind in kinds:
        for derived in kind.__subclasses__():
            if isinstance(name, str) and derived.__name__.lower() == name.lower():
                return f": pass an object, {derived.__name__}(...)"
    return ""


def _is(kind: type, value: Any) -> bool:
    """Whether a value is a number of a kind, NumPy's included; True and False are none."""
    return isinstance(value, kind) and not isinstance(value, bool)
