"""Reads and sets the states of the random generators of torch, NumPy and Python."""

from __future__ import annotations

import copy
import hashlib
import random
from typing import Any

import numpy as np
import torch

GENERATORS = (torch.Generator, np.random.Generator, random.Random, np.random.RandomState)  # checkpoints hold the index
GLOBAL = (torch.default_generator, vars(np.random.mtrand)["_rand"], vars(random)["_inst"])
CUDA_STATE_BYTES = 16  # a seed and an offset


def is_generator(value: Any) -> bool:
    """Not a global generator, which the engine seeds for each step, nor one without a state."""
    return isinstance(value, GENERATORS) and value not in GLOBAL and not isinstance(value, random.SystemRandom)


def position_of(generator: Any) -> Any:
    """A generator's state, as tensors, arrays, numbers and text."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    return generator.bit_generator.state if isinstance(generator, np.random.Generator) else generator.getstate()


def set_position(generator: Any, position: Any) -> None:
    """Inverse of :func:`position_of`."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = position
    else:
        (generator.setstate if isinstance(generator, random.Random) else generator.set_state)(position)


def copy_of_generator(generator: Any) -> Any:
    """NumPy's own copy of a subclass has the base class, and that of gym's generator fails."""
    if not isinstance(generator, np.random.Generator):
        return copy.deepcopy(generator)
    made = np.random.Generator.__new__(type(generator))
    np.random.Generator.__init__(made, copy.deepcopy(generator.bit_generator))
    getattr(made, "__dict__", {}).update(copy.deepcopy(getattr(generator, "__dict__", {})))
    return made


def position_bytes(generator: Any) -> bytes:
    """A generator's state in a form that can be hashed."""
    position = position_of(generator)
    return position.numpy().tobytes() if isinstance(position, torch.Tensor) else repr(position).encode()


def generator_at(kind: type, position: Any, device: torch.device) -> Any:
    """A new generator with a saved state; that of a CUDA generator is restored on ``device``."""
    if kind is torch.Generator:
        return with_state(torch.Generator(device if len(position) == CUDA_STATE_BYTES else "cpu"), position)
    made = kind() if kind is random.Random else kind(getattr(np.random, position["bit_generator"])())
    set_position(made, position)
    return made


def generator_on(generator: torch.Generator, device: torch.device) -> torch.Generator:
    """The generator itself if it is on ``device``, otherwise its continuation there."""
    return generator if generator.device == device else with_state(torch.Generator(device), generator.get_state())


def with_state(generator: torch.Generator, state: torch.Tensor) -> torch.Generator:
    """Set a state. CPU and CUDA generators use different algorithms, so the other kind's state serves as a seed."""
    if len(state) == len(generator.get_state()):
        return generator.set_state(state)
    digest = hashlib.blake2b(state.numpy().tobytes(), digest_size=8).digest()
    return generator.manual_seed(int.from_bytes(digest, "little"))


def host_random_state() -> tuple[Any, ...]:
    """A comparable state of the global generators of Python, NumPy and torch's CPU backend."""
    numpy: Any = np.random.get_state()
    return random.getstate(), numpy[1].tobytes(), numpy[2:], torch.get_rng_state().numpy().tobytes()
