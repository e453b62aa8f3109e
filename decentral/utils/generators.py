"""Seeds, saves and restores the global random number generators of torch, Python and NumPy.

A user's task, Dataset, model or loss may draw from any of the three.
"""

import json
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

States = dict[str, Any]  # generator states by library name, comparable with ==


def seed_torch(seed: int, device: str = "cpu") -> None:
    """Seed torch's generators for the CPU and for `device`.

    torch.manual_seed would seed the generators of all devices, which takes ten times as long.
    """
    torch.default_generator.manual_seed(seed)
    if device != "cpu":
        torch.cuda.manual_seed(seed)


def seed_generators(seed: int, device: str = "cpu") -> None:
    """Seed the generators of torch, Python and NumPy."""
    seed_torch(seed, device)
    random.seed(seed)
    np.random.seed(seed % 2**32)


def generator_states() -> States:
    """Return the states of the CPU generators of torch, Python and NumPy."""
    kind, key, *rest = np.random.get_state()
    return {
        "torch": torch.default_generator.get_state().numpy().tobytes(),
        "Python": random.getstate(),
        "NumPy": (kind, np.asarray(key).tobytes(), *rest),
    }


def set_generator_states(states: States) -> None:
    """Restore the generator states that `generator_states` returned."""
    torch.default_generator.set_state(
        torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8)
    )
    random.setstate(states["Python"])
    kind, key, *rest = states["NumPy"]
    np.random.set_state((kind, np.frombuffer(key, np.uint32), *rest))


def drawn_since(states: States) -> str | None:
    """Return the first library whose generator has advanced since `states`, or None."""
    now = generator_states()
    return next((name for name in now if now[name] != states[name]), None)


@contextmanager
def forked_generators(device: str = "cpu") -> Iterator[None]:
    """Restore the random generators of the CPU and of `device` when the block exits."""
    states = generator_states()
    try:
        with torch.random.fork_rng([] if device == "cpu" else [torch.cuda.current_device()]):
            yield
    finally:
        set_generator_states(states)


def state_text(generator: Any) -> str:
    """Return the state of a user's own generator of torch, Python or NumPy, as JSON."""
    if isinstance(generator, torch.Generator):
        state = generator.get_state()
    elif isinstance(generator, np.random.Generator):
        state = generator.bit_generator.state
    else:
        state = generator.__getstate__()
    return json.dumps(state, default=lambda array: array.tolist())


def load_state_text(generator: Any, text: str) -> None:
    """Give `generator` the state that `state_text` has returned."""
    state = json.loads(text)
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.ByteTensor(state))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    else:
        generator.set_state(state)
