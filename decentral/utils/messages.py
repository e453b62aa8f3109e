"""The one channel for messages to the user: `say` for a status, and `warn` for a doubt.

Whoever starts a run, a sweep or a command receives them with `sent_to`, and workers on Ray forward
theirs to the driver. Without a receiver, as in a user's own training loop, they go to Python's
logger `decentral`.
"""

import logging
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import lru_cache

from decentral.utils.masking import masked

MAX_WARNINGS = 100  # that a receiver keeps
MAX_SIMILAR_WARNINGS = 10  # of these, that differ only in their numbers
LAST_SIMILAR = " (further warnings of this kind are not listed)"
Show = Callable[[str], object]


class Receiver:
    """Shows messages, and keeps the warnings. Secrets in them are masked.

    Args:
        show: Shows a line.
        show_warning: Shows a warning. By default, `show` gets it with the prefix "warning: ".

    Attributes:
        warnings: The distinct warnings so far.
    """

    def __init__(self, show: Show, show_warning: Show | None = None):
        self._show = show
        self.warnings: list[str] = []
        self._show_warning = show_warning or (lambda text: show(f"warning: {text}"))
        self._shown_once: set[str] = set()

    def say(self, line: str) -> None:
        """Show a line."""
        self._show(masked(line))

    def warn(self, text: str) -> None:
        """Keep and show a warning."""
        text = masked(text)
        keep_warning(self.warnings, text)
        self._show_warning(text)

    def once(self, text: str, is_warning: bool = True) -> None:
        """Show a message unless this receiver has shown it, or kept it as a warning."""
        if text not in self._shown_once and text not in self.warnings:
            self._shown_once.add(text)
            (self.warn if is_warning else self.say)(text)


def keep_warning(warnings: list[str], text: str) -> None:
    """Add `text` to `warnings`, within limits that leave room for warnings of other kinds."""
    if text in warnings or len(warnings) >= MAX_WARNINGS:
        return
    count = 1 + sum(_kind_of(kept) == _kind_of(text) for kept in warnings)
    if count < MAX_SIMILAR_WARNINGS:
        warnings.append(text)
    elif count == MAX_SIMILAR_WARNINGS:
        warnings.append(text.removesuffix(LAST_SIMILAR) + LAST_SIMILAR)


@lru_cache(maxsize=2 * MAX_WARNINGS)
def _kind_of(warning: str) -> str:
    """Return `warning` without the words that contain digits, such as steps and random names."""
    words = warning.removesuffix(LAST_SIMILAR).split()
    return " ".join(word for word in words if not re.search(r"\d", word))


_log = logging.getLogger("decentral")
_logged = Receiver(_log.warning, _log.warning)  # Python shows no lower level by default
_active: list[Receiver] = []
_own: ContextVar[Receiver | None] = ContextVar("receiver", default=None)
os.register_at_fork(after_in_child=_active.clear)  # a child must not use its parent's connections


def receiver() -> Receiver:
    """Return this thread's receiver. A thread without one uses the newest in the process."""
    own, active = _own.get(), [_logged, *_active]
    return own if own is not None and own in active else active[-1]


@contextmanager
def sent_to(show: Show, show_warning: Show | None = None) -> Iterator[Receiver]:
    """Send the messages within the context to a new `Receiver` with these arguments."""
    new = Receiver(show, show_warning)
    _active.append(new)
    token = _own.set(new)
    try:
        yield new
    finally:
        _own.reset(token)
        if new in _active:
            _active.remove(new)


def muted() -> AbstractContextManager[Receiver]:
    """Discard the messages within the context, such as those of a trial run."""
    return sent_to(lambda line: None)


def say(line: str) -> None:
    """Tell the user what is happening."""
    receiver().say(line)


def say_once(line: str) -> None:
    """Tell the user like `say`, but only once per run."""
    receiver().once(line, is_warning=False)


def warn(message: str, *values: object) -> None:
    """Warn the user. Any `values` are inserted into `message` with the operator %."""
    receiver().warn(message % values if values else message)


def warn_once(message: str, *values: object) -> None:
    """Warn like `warn`, but only once per run."""
    receiver().once(message % values if values else message)
