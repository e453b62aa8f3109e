"""Simulated workers that exchange through a bucket. Each runs the same `Site` as a real site."""

import dataclasses
from typing import Any

import torch
from torch import Tensor

from decentral.core.segment import AsyncEvent
from decentral.sites import Bucket, history, manifests
from decentral.sites.buffers import SharedBuffers, Tensors, move_
from decentral.sites.files import RUN, FragmentFiles, create, numbers_in
from decentral.sites.fragment import Fragment
from decentral.sites.heartbeats import SiteClock
from decentral.sites.manifests import NOBODY, Head, Run
from decentral.sites.plan import RoundPlan, Turn
from decentral.sites.rounds import Arrived, Round
from decentral.sites.simulated.simulated_store import Folders, SimulatedStore, remove
from decentral.sites.site import COUNTING_BEATS, Site, Work
from decentral.sites.transfers import Copying, Merging, Sending
from decentral.training.asynchronous import StackedReplicas
from decentral.training.shaped_optimizer import ShapedOptimizer
from decentral.utils.messages import warn

KINDS = {kind.__name__: kind for kind in (Turn, Work, Round, Arrived, Sending, Merging, Copying)}
MANIFESTS = {kind.__name__: kind for kind in manifests.Manifest.__subclasses__()}


class FlatWeights:
    """Gives a site read and write access to its local model, which is the flat tensor `x`."""

    def __init__(self, x: Tensor):
        self.x = x

    def read(self, place: slice, into: Tensor) -> None:
        """Copy the slice `place` of the flat model into the tensor `into`."""
        into.copy_(self.x[place])

    def write(self, place: slice, values: Tensor) -> None:
        """Overwrite the slice `place` of the flat model with `values`."""
        self.x[place] = values


class FlatBuffers:
    """Gives a site access to its floating-point buffers, which are the tensor `flat`."""

    def __init__(self, flat: Tensor):
        self.flat = flat

    def read(self) -> Tensors:
        return {"flat": self.flat.to("cpu", copy=True)}

    def follow(self, common: Tensors, keep: float) -> None:
        if "flat" in common:
            move_(self.flat, common["flat"], keep)


class SiteReplicas(StackedReplicas):
    """Simulates one site per worker, and their bucket. `SiteQueue` schedules their events.

    `plan` is the method's settings, and `over` the settings for rounds, such as the quorum. The
    other arguments are passed to `StackedReplicas`.
    """

    def __init__(self, *args: Any, plan: RoundPlan, over: Bucket, **options: Any):
        super().__init__(*args, **options)
        self._folders: Folders = {}
        self._run = Run(id=NOBODY, same={}, parameters=[])
        self._has_warned: set[int] = set()
        self.stores = [SimulatedStore(self._folders) for _ in self._local_models]
        self.sites = [self._site(worker, plan, over) for worker in range(len(self._local_models))]
        first = self.sites[0]
        create(first.store, RUN, self._run)
        for rounds in first.rounds:
            history.save(rounds.files, rounds.fragment, Head(), first.id)
        if options["average_buffers"] and self.buffers.numel():
            for site, own in zip(self.sites, self._local_models, strict=True):
                site.local_buffers = local = FlatBuffers(own.buffers)
                shared = SharedBuffers(site.rounds[0].files, self._run.id, local.read())
                shared.restore(0)
                site.rounds[0].buffers = shared
        for site in self.sites:  # all sites start together, so they need not count each other
            site.beats = COUNTING_BEATS
            site.assume_equal_pace(len(self.sites) - 1)
            site.beat()

    def _site(self, worker: int, plan: RoundPlan, over: Bucket) -> Site:
        """Create the `Site` of `worker`, whose initial outer model is the worker's model."""
        x = self._local_models[worker].x
        store = self.stores[worker]
        fragments = [Fragment(plan, place, x.dtype, self._run.piece) for place in plan.places]
        for fragment in fragments:
            fragment.state = plan.outer.start(x[fragment.place].cpu())
        has_warned = self._has_warned

        def warn_of_site(text: str) -> None:
            if worker not in has_warned:
                has_warned.add(worker)
                warn("Worker %d: %s", worker, text)

        parts = store, self._run, plan, over, FlatWeights(x), fragments, [Head()] * len(fragments)
        clock = SiteClock(lambda: store.now, lambda: store.now)
        return Site(
            *parts, id=f"{worker + 1:012x}", label=f"{worker:06}", clock=clock, warn=warn_of_site
        )

    @property
    def common(self) -> Tensor:
        """The newest outer model at any site, [D]."""
        newest = [
            max(per_site, key=lambda rounds: rounds.now.head.number).fragment.phi
            for per_site in zip(*(site.rounds for site in self.sites), strict=True)
        ]
        return torch.cat(newest).to(self.x.device)

    def lr_at(self, step: int) -> float:
        """Return the scheduled learning rate at `step`."""
        return self._settings.lr(step)

    def exchange(self, event: AsyncEvent) -> None:
        """Let site `event.worker` apply its downloaded rounds and queue its due contributions."""
        site = self.sites[event.worker]
        before = site.bytes_sent
        if not site.exchange():
            optimizer = self._local_models[event.worker].optimizer
            if isinstance(optimizer, ShapedOptimizer):
                optimizer.restart_not_finite()
            for state in optimizer.state.values():
                for value in filter(torch.is_tensor, state.values()):
                    value.nan_to_num_(0.0, 0.0, 0.0)
        self.comm.count_sent(site.bytes_sent - before)
        if event.worker == 0:
            self._remove_applied_rounds()

    def _remove_applied_rounds(self) -> None:
        """Free the pseudo-gradients of rounds that all sites have applied."""
        store = SimulatedStore(self._folders)
        for fragment in range(len(self.sites[0].rounds)):
            files = FragmentFiles(store, self._run.id, fragment)
            oldest = min(site.rounds[fragment].now.head.number for site in self.sites)
            for number in numbers_in(store, f"{files.folder}/work"):
                if number < oldest:
                    remove(self._folders, files.work(number))

    def _parts(self) -> dict[str, Any]:
        """Return the stateful objects of all sites, by their keys in a checkpoint."""
        parts: dict[str, Any] = {}
        for worker, site in enumerate(self.sites):
            named: dict[str, Any] = {"site": site, "roster": site.roster, "standing": site.standing}
            named |= {f"rounds/{n}": rounds for n, rounds in enumerate(site.rounds)}
            named |= {f"fragment/{n}": rounds.fragment for n, rounds in enumerate(site.rounds)}
            if (buffers := site.rounds[0].buffers) is not None:
                named["buffers"] = buffers
            parts |= {f"{worker}/{name}": part for name, part in named.items()}
        return parts

    def state_dict(self) -> dict[str, Any]:
        parts = {
            key: {name.lstrip("_"): getattr(part, name) for name in part.remembers}
            for key, part in self._parts().items()
        }
        return super().state_dict() | {
            "sites": _serialize({"parts": parts, "folders": self._folders})
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        saved = _deserialize(state["sites"])
        self._folders.clear()
        self._folders.update(saved["folders"])
        for key, part in self._parts().items():
            values = saved["parts"][key]
            for name in part.remembers:
                setattr(part, name, values[name.lstrip("_")])


def _serialize(value: Any) -> Any:
    """Convert `value` for a checkpoint: containers and objects become (type name, content)."""
    if isinstance(value, manifests.Manifest):
        return type(value).__name__, value.model_dump_json()
    if dataclasses.is_dataclass(value):
        return type(value).__name__, _serialize(vars(value))
    if isinstance(value, dict):
        return "dict", {key: _serialize(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        return type(value).__name__, [_serialize(item) for item in value]
    if isinstance(value, bytes):
        return "bytes", torch.frombuffer(bytearray(value), dtype=torch.uint8)
    return value


def _deserialize(value: Any) -> Any:
    """Rebuild the value that `_serialize` has converted."""
    if not isinstance(value, tuple | list):
        return value.clone() if isinstance(value, Tensor) else value
    kind, content = value
    if kind in MANIFESTS:
        return MANIFESTS[kind].model_validate_json(content)
    if kind in KINDS:
        return KINDS[kind](**_deserialize(content))
    if kind == "dict":
        return {key: _deserialize(item) for key, item in content.items()}
    if kind == "bytes":
        return content.numpy().tobytes()
    return {"list": list, "tuple": tuple, "set": set}[kind](map(_deserialize, content))
