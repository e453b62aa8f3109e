"""Outer steps: workers train alone, and periodically step along the mean pseudo-gradient."""

import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms.fragments import (
    add_error_,
    blend_,
    cut_evenly,
    outer_step,
    pseudo_gradient,
)
from decentral.core.averaging.models import Stages
from decentral.core.comm import Averaging, is_finite
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule
from decentral.errors import UserError
from decentral.network.averaging.encoded import mean_stages
from decentral.network.codecs.encoding import Compressor, Encoding, Whole
from decentral.training.interfaces import Outer
from decentral.utils.host_threads import host_threads

TakeStep = Callable[[Tensor, dict[str, Tensor]], Tensor]  # (average, outer state) -> outer model


class OuterSteps(StepRule):
    """Workers train alone, and take outer steps on one fragment of the model at a time.

    theta is the local model, phi the outer model, and d the pseudo-gradient. The parameters are cut
    into `fragments` parts. Each is sent every H = `period` steps, which is called its turn:

        theta   <- theta - gamma g(theta)                             at every step
        d       <- phi_p - theta_p + decay e_p,  e_p <- d - Q(d)      when fragment p has its turn
        phi_p   <- outer step with the gradient mean_j Q(d_j)         `delay` steps later
        theta_p <- keep theta_p + (1 - keep) phi_p

    Q is the codec `wire`, which quantizes or sparsifies. Its error e is added to the next message
    (error feedback). With one fragment, no delay, no codec and keep 0, this is DiLoCo. A delay
    needs memory for D more floats, and so does a codec.

    With `neighbours`, workers exchange models along the topology, and each has its own phi. The
    outer optimizer then gets W theta_p in place of the average. With heavy-ball momentum this is
    NoLoCo:

        m <- beta m + lr (W theta - phi);  phi <- phi + m;  theta <- phi

    If the momentum is too large for the topology, the outer models drift apart. On random pairs of
    many workers they reach consensus if and only if lr < 2 (1 - beta^2): see `momentum_growth` in
    topology/theory.py.

    Sources: Streaming DiLoCo, Douillard et al. 2025 (arXiv 2501.18512), with 4 bits, a delay of 5
    steps and keep 0.5. The error feedback is that of SparseLoCo, Sarfi et al. 2025 (arXiv
    2508.15706).
    """

    source = "Douillard et al. 2025, arXiv 2501.18512"
    has_schedule = True
    sends_models = False
    slices: list[slice] | None = None
    """The place of each fragment in x, if x is a shard of the model. By default x is cut evenly."""

    def __init__(
        self,
        outer: Outer,
        period: int,
        fragments: int = 1,
        delay: int = 0,
        keep: float = 0.0,
        wire: Compressor | None = None,
        decay: float = 1.0,
        neighbours: bool = False,
    ):
        if period % fragments:
            raise UserError(
                f"must divide the period {period}; got {fragments}", "algorithm.fragments"
            )
        if delay >= period:
            raise UserError(f"must be below the period {period}; got {delay}", "algorithm.delay")
        if outer.needs_matrices:
            raise UserError(
                "this outer optimizer needs whole matrices; use it with local_sgd",
                "algorithm.outer",
            )
        self.outer = outer
        self.fragments = fragments
        self.delay = delay
        self.keep = keep
        self.wire = wire
        self.decay = decay
        self._neighbours = neighbours
        self.period = period
        self.uses_lr = outer.uses_lr
        self._every = period // fragments  # steps between two turns
        self._has_error = wire is not None and not neighbours
        if neighbours:
            self.requires = "doubly stochastic"
            self.equation = outer.equation + ", every H steps"
            self.sends = "D to each neighbour, every H steps"
        else:
            self.requires = None
            self.sends_changes = self.takes_weights = True
            self.equation = (
                "d = phi_p - theta_p + e_p;  e_p <- d - Q(d);  phi_p <- outer step along mean Q(d);"
                "  theta_p <- keep theta_p + (1 - keep) phi_p"
            )
            self.sends = "all-reduce of D / fragments, every period / fragments steps"
        # Actions are pairs (lag, method): the method runs `lag` steps after a fragment's turn.
        # Averaging with a dense codec takes two exchanges in sequence: a scatter, then a gather.
        self._sums_after = (delay + 1) // 2
        self._exchanges = (0, self._send), (self._sums_after, self._sum), (delay, self._merge)
        self._actions = self._exchanges
        scatters = wire is not None and not wire.sparse and not neighbours
        self._may_begin_early = delay - 1 > (self._sums_after if scatters else 0)

    @property
    def keeps(self) -> RuleState:  # pyright: ignore
        """The state, which depends on the options."""
        outer, errors, delays = self.outer, self._has_error, bool(self.delay)
        names = ("unsent_mean", "message")[: errors * (1 + delays)]
        return RuleState(
            outer.remembers + ("unsent",) * errors + ("sent",) * delays,
            common=() if self._neighbours else outer.remembers + outer.counts,
            of_place=tuple(f"{name}_{p}" for name in names for p in range(self.fragments)),
        )

    def is_local(self, step: int) -> bool:
        return all(self._fragment(step, lag) is None for lag, _ in self._actions)

    def clips_at(self, step: int) -> bool:
        return self.sends_changes and self._fragment(step, 0) is not None

    def start(self, replica: Replica) -> None:
        """Create the outer optimizer's state, and the tensors for error feedback and delays."""
        in_host_memory = torch.device(replica.outer_device).type == "cpu" and not replica.x.is_cpu
        if in_host_memory and self._may_begin_early:  # overlap the outer step with GPU training
            self._actions = (self.delay - 1, self._begin_outer_step), *self._exchanges
        state = self.outer.start(replica.x.to(replica.outer_device), self.fragments)
        missing = [name for name in self.keeps.remembers if name not in state]
        replica.state |= state | {name: torch.zeros_like(replica.x) for name in missing}
        if self._neighbours and self.delay:  # neighbours send models, not pseudo-gradients
            replica.state["sent"].copy_(replica.x)

    def step(self, replica: Replica) -> None:
        """Take a local step, then send, reduce or merge the model fragments that are due."""
        replica.local_step()
        replica.record(replica.x)
        # Buffers are averaged once in a period, while the last fragment is merged.
        averaging = Averaging.NEIGHBOURS if self._neighbours else Averaging.EVERYONE
        is_last = self._fragment(replica.step, self.delay) == self.fragments - 1
        with replica.averaging_buffers(averaging if is_last else Averaging.NOBODY):
            for lag, act in self._actions:
                fragment = self._fragment(replica.step, lag)
                if fragment is None or replica.comm.failure is not None:
                    continue
                if replica.x[self._places(replica, fragment)].numel():  # a shard may have none
                    act(replica, fragment)

    def _fragment(self, step: int, lag: int) -> int | None:
        """Return the index of the model fragment sent `lag` steps before `step`, or None."""
        turn, rest = divmod(step + 1 - lag, self._every)
        return None if rest or turn < 1 else (turn - 1) % self.fragments

    def _places(self, replica: Replica, fragment: int) -> tuple[Any, slice]:
        """Return the index `(..., slice)` that selects part number `fragment` of the flat model."""
        return ..., (self.slices or cut_evenly(replica.x.shape[-1], self.fragments))[fragment]

    def _outer_state(self, replica: Replica, fragment: int) -> dict[str, Tensor]:
        places, state = self._places(replica, fragment), replica.state
        tensors = {name: state[name][places] for name in self.outer.remembers}
        return tensors | {
            name: state[name][..., fragment : fragment + 1] for name in self.outer.counts
        }

    def _send(self, replica: Replica, fragment: int) -> None:
        """Start sending the pseudo-gradient of part number `fragment` of the model.

        If workers average with neighbours, the outer optimizer's `message` is sent instead.
        """
        places, state = self._places(replica, fragment), replica.state
        local, outer = replica.x[places], self._outer_state(replica, fragment)
        if self._neighbours:
            sent = self.outer.message(local.to(replica.outer_device), outer).to(
                local.device, copy=True
            )
        else:
            common = outer["outer_model"].to(local.device)
            sent = pseudo_gradient(common, local)
            if replica.clip_(sent, places[1].start):
                torch.sub(common, sent, out=local)
            replica.weigh_(sent)
        if self._has_error:
            add_error_(sent, state["unsent"][places], self.decay)
            sent[~is_finite(sent)] = math.nan  # so that the receiver of every piece notices
        decoded = self._start(replica, fragment, sent, replica.step)
        if self._has_error:
            state["unsent"][places] = sent - decoded
        if self.delay:
            state["sent"][places] = decoded

    def _encoding(self, replica: Replica, fragment: int) -> Encoding:
        """Return the encoding of a fragment's pseudo-gradient. Sparse messages are not cut."""
        assert self.wire is not None, "only encoded exchanges need it"
        pieces = None if self.wire.sparse else replica.comm.n
        like = replica.x[self._places(replica, fragment)]
        return Encoding([Whole(self.wire, like, replica.key(), pieces or 1)], pieces)

    def _start(self, replica: Replica, fragment: int, sent: Tensor, step: int) -> Tensor:
        """Start averaging `sent`, the message for a model fragment, and store the pending exchange.

        The average is over all workers, or over the neighbours at `step` if the method gossips.

        Returns:
            The pseudo-gradient after encoding and decoding. `sent` with gossip or without a codec.
        """
        comm, wire = replica.comm, self.wire
        if self._neighbours:
            if wire is None:
                replica.in_flight[fragment] = comm.start_mix(sent, step)
            else:
                change = replica.start_change(sent, step, wire)
                replica.in_flight[fragment] = lambda: sent + change()
        elif wire is None:
            replica.in_flight[fragment] = comm.start_mean(sent, step)
        else:
            encoding = self._encoding(replica, fragment)
            message = encoding.encode(sent)
            self._start_encoded(replica, fragment, [message], step)
            return next(encoding.decode(message))[..., : sent.shape[-1]]
        return sent

    def _start_encoded(
        self, replica: Replica, fragment: int, sent: list[Tensor], step: int
    ) -> None:
        """Start the stage of the last message in `sent`. With a delay, keep it for checkpoints."""
        encoding, reduce = (
            self._encoding(replica, fragment),
            partial(self._reduce, replica, fragment),
        )
        replica.in_flight[fragment] = mean_stages(encoding, sent, replica.comm, reduce).send(step)
        if self.delay:
            # Encoding the decoded values again could give other bytes, because scales are rounded.
            replica.state[f"message_{fragment}"] = sent[-1]

    def _start_again(self, replica: Replica, fragment: int, lag: int) -> None:
        """Restart the exchange of `fragment` after loading a checkpoint or a change of workers.

        `lag` is the number of steps since this fragment of the model was first sent.
        """
        message = replica.state.get(f"message_{fragment}")
        step = replica.step - lag
        if message is not None:
            scatters = lag == self._sums_after
            self._start_encoded(replica, fragment, [message] * (1 if scatters else 2), step)
            return
        self._start(replica, fragment, replica.state["sent"][self._places(replica, fragment)], step)
        if lag > self._sums_after:
            self._sum(replica, fragment)

    def _sum(self, replica: Replica, fragment: int) -> None:
        """Start the second stage of a fragment's mean, if it has one."""
        wire = self.wire
        if self._neighbours or wire is None or wire.sparse:
            return
        if fragment not in replica.in_flight:
            self._start_again(replica, fragment, self._sums_after)
        stages = replica.in_flight.pop(fragment)
        assert isinstance(stages, Stages)
        self._start_encoded(replica, fragment, stages.advance().messages, replica.step)

    def _reduce(self, replica: Replica, fragment: int, received: Tensor) -> Tensor:
        """Average the `received` pieces of a fragment, and encode the mean with error feedback."""
        encoding, name = self._encoding(replica, fragment), f"unsent_mean_{fragment}"

        def mean_with_error(pieces: Tensor) -> Tensor:
            mean = replica.comm.mean_of(pieces)
            if name in replica.state:
                add_error_(mean, replica.state[name])
            replica.state[name] = mean
            return mean

        message = encoding.reduce(received, mean_with_error)
        replica.state[name] = replica.state[name] - encoding.parts[0].decode(message)
        return message

    def _begin_outer_step(self, replica: Replica, fragment: int) -> None:
        """Wait for the average of a model fragment, and start its outer step in a CPU thread."""
        if fragment not in replica.in_flight:  # after loading a checkpoint; `_merge` restarts it
            return
        average = self._average(replica, fragment)
        if replica.comm.failure is None:
            average, outer = average.to(replica.outer_device), self._outer_state(replica, fragment)
            replica.in_flight[fragment] = BegunStep(self._outer_step(replica), average, outer)

    def _merge(self, replica: Replica, fragment: int) -> None:
        """Take the outer step of `fragment`, and blend the result into the local model."""
        if fragment not in replica.in_flight:
            self._start_again(replica, fragment, self.delay)
        if isinstance(replica.in_flight[fragment], BegunStep):
            new = replica.in_flight.pop(fragment)()
        else:
            average = self._average(replica, fragment)
            if replica.comm.failure is not None:
                return
            average, outer = average.to(replica.outer_device), self._outer_state(replica, fragment)
            new = self._outer_step(replica)(average, outer)
        replica.state.pop(f"message_{fragment}", None)
        blend_(replica.x[self._places(replica, fragment)], new, self.keep)

    def _average(self, replica: Replica, fragment: int) -> Tensor:
        """Wait for the exchange of a model fragment, and return the decoded mean pseudo-gradient.

        If workers average with neighbours, the result is the mean of their models instead.
        """
        mean, wire = replica.in_flight.pop(fragment)(), self.wire
        if replica.comm.failure is not None or self._neighbours or wire is None:
            return mean
        local = replica.x[self._places(replica, fragment)]
        (mean,) = self._encoding(replica, fragment).means(mean, replica.comm.mean_of)
        return mean[..., : local.shape[-1]]

    def _outer_step(self, replica: Replica) -> TakeStep:
        """Return a function `(average, outer state) -> new outer model` that takes an outer step.

        It captures the current learning rate, so it can run later in another thread.
        """
        lr, threads = replica.common_lr, replica.outer_threads

        def take(average: Tensor, outer: dict[str, Tensor]) -> Tensor:
            with host_threads(threads):
                if self._neighbours:  # the average is of models, not of pseudo-gradients
                    return self.outer.apply(average, outer, lr)
                return outer_step(self.outer, outer, average, lr)

        return take


class BegunStep:
    """An outer step that runs in a background thread. Calling it waits for the new outer model.

    The thread runs `take(average, outer)` on a copy of the outer optimizer's state `outer`. A
    checkpoint that is saved before the call therefore holds the state from before the step, and the
    step is repeated after loading.
    """

    def __init__(self, take: TakeStep, average: Tensor, outer: dict[str, Tensor]):
        self._outer = outer
        thread = ThreadPoolExecutor(1)
        self._taken = thread.submit(self._take, take, average)
        thread.shutdown(wait=False)

    def _take(self, take: TakeStep, average: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
        """Run the outer step `take` on a copy of the state. Return the new model and state."""
        copies = {name: tensor.clone() for name, tensor in self._outer.items()}
        return take(average, copies), copies

    def __call__(self) -> Tensor:
        """Wait for the background outer step, store its new state, and return the outer model."""
        new, outer = self._taken.result()
        for name, tensor in outer.items():
            self._outer[name].copy_(tensor)
        return new
