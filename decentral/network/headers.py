"""Headers, with which workers verify that they exchange tensors for the same purpose.

Messages are matched by their order alone. So a worker that is at another step, or that calls
`averaged` while the others train, would silently average unrelated tensors. `PeerComm` sends a
`Header` ahead of the tensors, and compares it with the headers of other workers.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from decentral.errors import UserError

# The activities of a worker, each with its wording in error messages.
PURPOSES = {
    "wrap": "calls wrap()",
    "step": "takes its next step",
    "gradients": "calls average_gradients()",
    "averaged": "averages the model, by averaged() or average()",
    "distance": "calls consensus_distance()",
    "evaluation": "evaluates the model",
    "parameters": "freezes, unfreezes or adds parameters",
    "save": "calls save()",
    "saving": "saves a checkpoint",
    "state": "shares its state with new workers",
    "join": "is in `with optimizer.join()`",
    "copies": "averages the model and a copy of it",
    "load": "calls load()",
}
_NAMES = [*PURPOSES]


class Header(NamedTuple):
    """Identifies an exchange.

    Attributes:
        step: Number of finished steps.
        purpose: A key of PURPOSES.
        parameters: A hash of the names and shapes of the averaged parameters.
    """

    step: int
    purpose: str
    parameters: int

    def encode(self) -> Tensor:
        """Pack the step, the purpose and the hash of the parameters into an int64 tensor."""
        return torch.tensor([self.step, _NAMES.index(self.purpose), self.parameters])

    def compare(self, received: Tensor, peer: int) -> None:
        """Raise UserError if the encoded header `received` from worker `peer` does not match."""
        step, purpose, parameters = received.tolist()
        theirs = Header(step, _NAMES[purpose], parameters)
        if theirs == self or theirs.purpose == self.purpose == "save":
            return  # `save` compares the steps of all workers itself
        if theirs[:2] == self[:2]:
            raise UserError(
                f"all workers must train the same parameters, but after {step} steps worker {peer}"
                " trains different ones than this worker; freeze, unfreeze and add parameters on"
                " all workers at the same step"
            )
        remedy = (
            "If some workers have more batches than others, put the loop over the batches into"
            " `with optimizer.join():`. Call averaged(), save() and the like on all workers, not on"
            " the first alone"
        )
        purposes = {self.purpose, theirs.purpose}
        if "join" in purposes and "step" not in purposes:
            remedy = (
                "Workers run out of batches at different steps, so call averaged(), save() and the"
                " like after the block"
            )
        raise UserError(
            "all workers must average at the same step and for the same purpose, but"
            f" after {self.step} steps this worker {PURPOSES[self.purpose]}, and after {step} steps"
            f" worker {peer} {PURPOSES[theirs.purpose]}. {remedy}"
        )
