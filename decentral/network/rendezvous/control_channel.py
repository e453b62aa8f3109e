"""Messages between a driver and its worker processes, sent through a torch store.

Messages are JSON, so reading a message cannot run code.
"""

import json
import threading
from collections import Counter
from collections.abc import Collection
from datetime import timedelta
from typing import Any

import torch.distributed as dist

# An answer may take as long as the steps of another worker. If the driver is gone, Ray ends the
# process.
PATIENCE = timedelta(days=30)


class Inbox:
    """The driver's end of the control channels of all processes."""

    def __init__(self, store: dist.Store):
        self._store = store
        self._seen = 0  # the total number of messages at the last poll
        self._read: Counter[str] = Counter()  # the number of messages read, by sender
        self._answered: dict[str, int] = {}  # the index of the last answer, by sender

    def take(self, senders: Collection[str]) -> list[tuple[str, dict[str, Any]]]:
        """Remove the new messages of `senders` from the store; return (sender, message) pairs."""
        total = self._store.add("bell", 0)
        if total == self._seen:
            return []
        messages = []
        for sender in senders:
            while self._store.check([key := f"{sender}/sent/{self._read[sender]}"]):
                messages.append((sender, json.loads(self._store.get(key))))
                self._store.delete_key(key)
                self._read[sender] += 1
        self._seen = total
        return messages

    def answer(self, sender: str, answer: Any) -> None:
        """Send `answer` to the process `sender`, which waits in `ControlChannel.ask`."""
        number = self._answered[sender] = self._answered.get(sender, -1) + 1
        self._store.set(f"{sender}/answer/{number}", json.dumps(answer))


class ControlChannel:
    """The worker process's end of its channel to the driver. `name` identifies the process."""

    def __init__(self, store: dist.Store, name: str):
        self._store = store
        self.name = name
        self._sent = self._answers = 0
        self._sending = threading.RLock()  # any thread may warn the user

    def send(self, **message: Any) -> None:
        """Send a message to the driver without waiting for an answer."""
        with self._sending:
            self._store.set(f"{self.name}/sent/{self._sent}", json.dumps(message))
            self._sent += 1
        self._store.add("bell", 1)

    def ask(self, **message: Any) -> Any:
        """Send a message, and wait for the answer."""
        self.send(**message)
        key = f"{self.name}/answer/{self._answers}"
        self._answers += 1
        self._store.wait([key], PATIENCE)
        return json.loads(self._store.get(key))
