"""Saves the attributes of a user's step rule, such as a counter, with the replica."""

from dataclasses import dataclass
from typing import Any

import torch

from decentral.core.extensions import Extension
from decentral.training.model.changed_values import restore_attributes, stored_attributes


@dataclass
class RuleAttributes(Extension):
    """The attributes of `rule`, whose tensors on a GPU belong on `device`."""

    rule: Any
    device: torch.device

    def state_dict(self) -> dict[str, Any]:
        is_stateless = type(self.rule).step.__module__.startswith("decentral.")
        return {} if is_stateless else {"rule": stored_attributes(self.rule)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        restore_attributes(self.rule, state.get("rule", {}), self.device)
