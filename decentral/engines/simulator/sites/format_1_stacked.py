"""The workers of a simulated run of format 1."""

from typing import Any

import torch
from torch import Tensor

from decentral.training.asynchronous import StackedReplicas
from decentral.training.segment import AsyncEvent
from decentral.utils.counter_random import hash64
from decentral.wrapper.bucket.format_1.files import Contribution
from decentral.wrapper.bucket.format_1.outer import LocalFragment, OuterModel
from decentral.wrapper.bucket.plan import RoundPlan


class SiteReplicas1(StackedReplicas):
    """Simulates workers that train through a bucket, with the round rules of release 0.2.

    `SiteQueue1` schedules the steps and rounds. All workers have the same outer model after a
    round. It is therefore computed once, by the first worker that applies the round, and kept until
    the last worker has applied it.

    `plan` is the method's settings. The other arguments are passed to `StackedReplicas`.
    """

    def __init__(self, *args: Any, plan: RoundPlan, **options: Any):
        super().__init__(*args, **options)
        self._plan = plan
        start = self.x[0].cpu()
        self._outer = [OuterModel(plan, place, start) for place in plan.places]
        self._fragments = [
            [LocalFragment(plan, fragment.phi) for fragment in self._outer]
            for _ in self._local_models
        ]
        # By fragment and round: the outer model before the round, and the workers' messages.
        self._models = [{0: fragment.phi.clone()} for fragment in self._outer]
        self._sent: list[dict[int, dict[int, tuple[Contribution, Tensor]]]] = [
            {} for _ in self._outer
        ]
        self._counted: list[dict[int, list[int]]] = [{} for _ in self._outer]
        self._taken: list[dict[int, int]] = [{} for _ in self._outer]  # workers that applied it
        self._trained = torch.zeros(len(self._local_models), len(self._outer), dtype=torch.int64)

    @property
    def common(self) -> Tensor:
        """The newest outer model, [D]."""
        return torch.cat([fragment.phi for fragment in self._outer]).to(self.x.device)

    def exchange(self, event: AsyncEvent) -> None:
        """Execute one simulated event of a worker, for one model fragment and one round.

        A "send" event stores the worker's pseudo-gradient, and "count" includes it in the round's
        mean. Any other event applies the closed round to the worker's model.
        """
        kind, worker, fragment, _, number = event
        if kind == "send":
            self._send(worker, fragment, number)
        elif kind == "count":
            self._counted[fragment].setdefault(number, []).append(worker)
        else:
            self._apply_round(worker, fragment, number)

    def _send(self, worker: int, fragment: int, number: int) -> None:
        x = self._local_models[worker].x[self._plan.places[fragment]]
        local = self._fragments[worker][fragment]
        steps = int(self._finished[worker]) - int(self._trained[worker, fragment])
        self._trained[worker, fragment] += steps
        phi = self._models[fragment][number]
        key = hash64(torch.tensor(int(self._finished[worker])), fragment, worker)
        message = local.encode(x.cpu(), phi, key)
        if message is None:
            x.copy_(phi)
            return
        contribution = Contribution(str(worker), steps, 0, 0.0, len(message))
        self._sent[fragment].setdefault(number, {})[worker] = contribution, message
        self.comm.count_sent(len(message))

    def _apply_round(self, worker: int, fragment: int, number: int) -> None:
        outer, models, sent = self._outer[fragment], self._models[fragment], self._sent[fragment]
        in_round = sent.get(number, {})
        counted = [i for i in self._counted[fragment][number] if i in in_round]
        if number + 1 not in models:
            contributions = [in_round[i][0] for i in counted]
            outer.step(number, contributions, [in_round[i][1] for i in counted])
            models[number + 1] = outer.phi.clone()
        x = self._local_models[worker].x[self._plan.places[fragment]]
        local = self._fragments[worker][fragment]
        counts = worker in counted
        x.copy_(local.follow(x.cpu(), models[number], models[number + 1], counts))
        if worker in in_round and not counts:  # too late: the steps enter the next contribution
            self._trained[worker, fragment] -= in_round[worker][0].steps
        taken = self._taken[fragment]
        taken[number] = taken.get(number, 0) + 1
        if taken[number] == len(self._local_models):
            for by_round in (taken, models, sent, self._counted[fragment]):
                by_round.pop(number, None)

    def state_dict(self) -> dict[str, Any]:
        local = [
            [(fragment.sent, fragment.error) for fragment in fragments]
            for fragments in self._fragments
        ]
        sent = [
            {
                number: {i: (tuple(c), m) for i, (c, m) in by_worker.items()}
                for number, by_worker in fragment.items()
            }
            for fragment in self._sent
        ]
        bucket = {
            "outer": [fragment.state for fragment in self._outer],
            "own": local,
            "models": self._models,
            "sent": sent,
            "counted": self._counted,
            "taken": self._taken,
            "trained": self._trained,
        }
        return super().state_dict() | {"bucket": bucket}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        bucket = state["bucket"]
        for fragment, saved in zip(self._outer, bucket["outer"], strict=True):
            fragment.state.update(saved)
        for fragments, saved in zip(self._fragments, bucket["own"], strict=True):
            for fragment, (sent, error) in zip(fragments, saved, strict=True):
                fragment.sent, fragment.error = sent, error
        self._models, self._counted = bucket["models"], bucket["counted"]
        self._taken, self._trained = bucket["taken"], bucket["trained"]
        self._sent = [
            {
                number: {i: (Contribution(*c), m) for i, (c, m) in by_worker.items()}
                for number, by_worker in fragment.items()
            }
            for fragment in bucket["sent"]
        ]
