"""Calls a function in a new interpreter. A fork would share the order of sets, and generators."""

import multiprocessing
import pickle
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection

from decentral.engines.inheritance import Inheritance
from decentral.utils.environment import with_variables
from decentral.utils.messages import muted


def in_fresh_process[T](function: Callable[[], T], hash_seed: int, timeout_s: float) -> T | None:
    """Return `function()` from a child with `hash_seed`, or None if it fails or times out."""
    dumps = pickle.dumps
    if multiprocessing.parent_process() is None:  # a Ray task cannot import the user's script
        from ray import cloudpickle

        dumps = cloudpickle.dumps
    context = multiprocessing.get_context("spawn")
    reader, writer = context.Pipe(duplex=False)
    with reader, writer, suppress(Exception):
        arguments = writer, Inheritance.of_this_process(), dumps(function)
        process = context.Process(target=_answer, args=arguments)
        # Many programs set this variable, which fixes the order of sets only in their children.
        with with_variables({"PYTHONHASHSEED": str(hash_seed)}):
            process.start()
        try:
            writer.close()
            return reader.recv() if reader.poll(max(0, timeout_s)) else None
        finally:
            process.kill()
            process.join()
    return None


def _answer(writer: Connection, inheritance: Inheritance, function: bytes) -> None:
    inheritance.use()
    with muted():
        writer.send(pickle.loads(function)())
