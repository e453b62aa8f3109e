"""Messages between a driver and the processes that it has started, through a torch store.

They are JSON, so reading one cannot run code.
"""

import json
from collections.abc import Collection
from datetime import timedelta
from typing import Any

import torch.distributed as dist

# An answer may take as long as the steps of another worker. If the driver is gone, Ray ends the
# process.
PATIENCE = timedelta(days=30)


class Inbox:
    """The driver's end."""

    def __init__(self, store: dist.Store):
        self._store = store
        self._rung = 0  # how many messages there were when it last looked
        self._read: dict[str, int] = {}  # by sender
        self._answered: dict[str, int] = {}

    def take(self, senders: Collection[str]) -> list[tuple[str, dict[str, Any]]]:
        """The new messages of these senders, with the sender of each."""
        rung = self._store.add("bell", 0)
        if rung == self._rung:
            return []
        messages = []
        for sender in senders:
            while self._store.check([key := f"{sender}/sent/{self._read.get(sender, 0)}"]):
                messages.append((sender, json.loads(self._store.get(key))))
                self._store.delete_key(key)
                self._read[sender] = self._read.get(sender, 0) + 1
        self._rung = rung
        return messages

    def answer(self, sender: str, answer: Any) -> None:
        number = self._answered[sender] = self._answered.get(sender, -1) + 1
        self._store.set(f"{sender}/answer/{number}", json.dumps(answer))


class ControlChannel:
    """The end of the process `name`."""

    def __init__(self, store: dist.Store, name: str):
        self._store, self._name = store, name
        self._sent = self._answers = 0

    def send(self, **message: Any) -> None:
        self._store.set(f"{self._name}/sent/{self._sent}", json.dumps(message))
        self._sent += 1
        self._store.add("bell", 1)

    def ask(self, **message: Any) -> Any:
        """Send a message, and wait for the answer."""
        self.send(**message)
        key = f"{self._name}/answer/{self._answers}"
        self._answers += 1
        self._store.wait([key], PATIENCE)
        return json.loads(self._store.get(key))
