"""Apply a function to items on all allowed cores. Reports draw their figures this way.

`multiprocessing` would import the user's script again, which need not have a `__main__` guard to
write a report. So the additional processes are plain interpreters that read items from a pipe.
"""

import pickle
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from decentral.utils.resources import allowed_cores

Item = TypeVar("Item")
Result = TypeVar("Result")
PROGRAM = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"


def map_on_cores(
    function: Callable[[Item], Result], items: Sequence[Item], min_items_per_core: int
) -> Generator[Result, None, None]:
    """Yield `function(item)` for all `items`, in any order. Closing it ends the processes.

    This process works too. It repeats any item on which another process has failed, so errors are
    raised here.
    """
    waiting: SimpleQueue[Item] = SimpleQueue()
    done: SimpleQueue[Callable[[], Result]] = SimpleQueue()
    for item in items:
        waiting.put(item)

    def feed(process: subprocess.Popen[bytes]) -> None:
        # This ends when no item is left, or when the process has ended.
        with suppress(Empty, EOFError, OSError, pickle.PickleError), process:
            _ask(process, function)  # it takes no item before its imports are done
            while True:
                item = waiting.get_nowait()
                try:
                    result = _ask(process, item)
                except Exception:
                    done.put(partial(function, item))
                    return
                done.put(lambda result=result: result)

    with ExitStack() as stack:
        for _ in range(min(allowed_cores(), len(items) // min_items_per_core) - 1):
            process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *sys.path],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
            thread = threading.Thread(target=feed, args=(process,), daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(process.kill)
        for _ in items:
            if done.empty():
                with suppress(Empty):
                    done.put(partial(function, waiting.get_nowait()))
            yield done.get()()


def _ask(process: subprocess.Popen[bytes], request: object) -> Any:
    """Send a request to a process that runs `serve`, and return its reply."""
    assert process.stdin is not None
    assert process.stdout is not None
    pickle.dump(request, process.stdin)
    process.stdin.flush()
    return pickle.load(process.stdout)


def serve() -> None:
    """Read a function from stdin, and reply to each further item with its result."""
    replies = sys.stdout.buffer
    sys.stdout = sys.stderr
    function = pickle.load(sys.stdin.buffer)
    result = None
    while True:  # until the pipe is closed
        pickle.dump(result, replies)
        replies.flush()
        result = function(pickle.load(sys.stdin.buffer))
