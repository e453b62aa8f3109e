"""The measurements of `config.diagnostics`: gradient norms, sharpness and the Hessian's trace.

Both engines compute them for the averaged model. They do not affect the run: random numbers depend
only on (seed, step), and the computation uses a copy of the model, in float32 or float64.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh
from torch import Tensor

from decentral.config.schema import DiagnosticsConfig
from decentral.core.comm import accumulation_dtype
from decentral.core.measurements import squared_norm
from decentral.engines.evaluation.objective import Objective, fixed_sample, weighted_parts
from decentral.engines.experiment import Experiment
from decentral.tasks import Sampler
from decentral.training.model.changed_tensors import untrained_tensors
from decentral.training.model.changed_values import ChangedValues, load_values
from decentral.training.model.flat_model import FlatModel, with_queues
from decentral.training.model.module_copies import copy_module, is_expanded
from decentral.training.model.trials import restoring_module
from decentral.utils.counter_random import hash64, normal, signs
from decentral.utils.generators import forked_generators
from decentral.utils.messages import warn

_BATCHES = int.from_bytes(b"norms", "little")
_START = int.from_bytes(b"lanczos", "little")
_SIGNS = int.from_bytes(b"trace", "little")
MAX_RESTARTS = 30  # of the Lanczos iteration; each takes at most 20 Hessian-vector products

Product = Callable[[Tensor], Tensor]  # v [D] -> H v [D]


class Diagnostics:
    """Measures the averaged model's gradient norms, sharpness and Hessian trace, as configured."""

    def __init__(self, experiment: Experiment, device: str):
        config = experiment.config
        assert config.diagnostics is not None, "the config enables diagnostics"
        self._config: DiagnosticsConfig = config.diagnostics
        self._task = experiment.task
        self._seed = config.seed
        dtype = accumulation_dtype(experiment.dtype)
        module = with_queues(copy_module(experiment.task.model), experiment.queues)
        self._model = FlatModel(module, dtype, device)
        self._model.module.eval()
        self._experiment = experiment
        self._use_shards(experiment.data.shards)

    def _use_shards(self, shards: list[Tensor]) -> None:
        """Prepare the batches and the fixed sample of the workers with these `shards`."""
        config = self._experiment.config
        # Batches have the same size and sampling as in a training step.
        batch = config.task.batch_size * config.gradient.accumulate
        self._shards = shards
        self._sampler = None
        if config.task.sampling != "full":
            seed = int(hash64(_BATCHES, config.seed))
            workers = range(len(shards))
            self._sampler = Sampler(shards, batch, seed, config.task.sampling, workers)
        # Batches this far apart are in different epochs, so they are independent.
        self._stride = max(len(shard) for shard in shards) // batch + 2
        max_samples = self._config.samples_per_worker
        self._weights = [*map(len, shards)] if config.weighting == "samples" else None
        self._sample = fixed_sample(shards, max_samples, config.seed, self._weights)

    def measure(
        self,
        step: int,
        x: Tensor,
        buffers: Tensor,
        members: Sequence[int] | None = None,
        worker: FlatModel | None = None,
    ) -> dict[str, float]:
        """Return the configured diagnostics, by name, for parameters `x` [D] and `buffers` [B].

        `step` seeds the random batches and vectors. `members` lists the present workers. The
        model of a `worker` provides the tensors that are not averaged.
        """
        if worker is not None:
            self._copy_state_of(worker)
        if (shards := self._experiment.data.split_of(members)) is not self._shards:
            self._use_shards(shards)
        device = self._model.device
        config = self._config
        metrics: dict[str, float] = {}
        x, buffers = x.to(self._model.dtype), buffers.to(self._model.dtype)
        restoring = restoring_module(self._model, self._task)
        with forked_generators(device), restoring, self._task.evaluating_loss(self._model.module):
            if config.gradient_norms is not None:
                gradients = self._gradients(step, x, buffers, config.gradient_norms.batches)
                norms = gradient_norms(gradients)._asdict()
                metrics |= {f"gradient_square_{name}": value for name, value in norms.items()}
            objective = Objective(self._model, self._task, buffers, self._sample)
            product = partial(objective.hessian_product, x)
            if config.sharpness is not None:
                start = normal(hash64(_START, self._seed, step), len(x), x.dtype).to(device)
                metrics["sharpness"] = top_eigenvalue(product, start, config.sharpness.tolerance)
            if config.trace is not None:
                vectors = (
                    signs(hash64(_SIGNS, self._seed, step, number), len(x), x.dtype).to(device)
                    for number in range(config.trace.vectors)
                )
                trace, error = hutchinson(product, vectors)
                metrics |= {"hessian_trace": trace, "hessian_trace_error": error}
        return metrics

    @torch.no_grad()
    def _copy_state_of(self, worker: FlatModel) -> None:
        """Copy the state of `worker` that is not averaged, in this model's precision."""
        changed = ChangedValues(self._model.module, None).state_dict(worker.module, None)
        load_values(self._model.module, None, changed)
        self._model.module.eval()
        values, own = (
            model.counters() | untrained_tensors(model.module, self._task.loss_for(model.module))
            for model in (worker, self._model)
        )
        for name, tensor in own.items():
            value = values.get(name, tensor)
            if value is not tensor and value.shape == tensor.shape and not is_expanded(tensor):
                tensor.copy_(value)

    def _gradients(self, step: int, x: Tensor, buffers: Tensor, m: int) -> Iterator[Tensor]:
        """Yield `m` stochastic gradients [D] at `x`, each averaged over one batch per worker."""
        for number in range(step * m, (step + 1) * m):
            batches = self._shards
            if self._sampler is not None:
                batches = self._sampler.indices(number * self._stride).unbind()
            parts = weighted_parts(batches, self._weights)
            yield Objective(self._model, self._task, buffers, parts).gradient(x)


def diagnostics_of(experiment: Experiment, device: str) -> Diagnostics | None:
    """Build the run's `Diagnostics`. Return None if the config enables none for the model.

    These diagnostics are the gradient norms, sharpness and Hessian trace of the averaged model.
    """
    chosen = experiment.config.diagnostics
    return Diagnostics(experiment, device) if chosen is not None and chosen.of_the_model else None


class GradientNorms(NamedTuple):
    """Estimates of ||E g||^2, E ||g||^2 and E ||g - E g||^2."""

    full: float
    stochastic: float
    noise: float


def gradient_norms(gradients: Iterable[Tensor]) -> GradientNorms:
    """Estimate squared gradient norms from m >= 2 independent stochastic gradients g_b, [D] each.

    With gbar = (1/m) sum_b g_b, the unbiased estimates are:

        noise      = 1/(m-1) sum_b ||g_b - gbar||^2
        stochastic = 1/m sum_b ||g_b||^2
        full       = ||gbar||^2 - noise / m = stochastic - noise

    since E ||gbar||^2 = ||E g||^2 + E noise / m. `full` may be below 0 if the noise is much larger
    than the gradient. Zhang et al. 2022 (arXiv 2110.06256) measure these norms, and find that the
    loss of a network settles while the gradient does not vanish.
    """
    first = total = None
    stochastic = deviation = 0.0
    m = 0
    for gradient in gradients:
        if first is None or total is None:
            first, total = gradient, torch.zeros_like(gradient)
        shifted = gradient - first  # so that equal gradients have a noise of exactly 0
        total += shifted
        deviation += squared_norm(shifted).item()
        stochastic += squared_norm(gradient).item()
        m += 1
    assert total is not None, "two gradients at least"
    noise = (deviation - squared_norm(total).item() / m) / (m - 1)
    return GradientNorms(stochastic / m - noise, stochastic / m, noise)


def top_eigenvalue(product: Product, start: Tensor, tolerance: float) -> float:
    """Return the largest eigenvalue of a symmetric matrix H, or NaN if it does not converge.

    This is the most positive eigenvalue, and not the largest in magnitude, because negative
    curvature does not limit the step size. ARPACK's restarted Lanczos iteration computes it on the
    CPU with 20 vectors.

    `product` computes H v, and `start` is the first v, [D]. `tolerance` is the relative error.
    """
    if len(start) == 1:
        return (product(start) / start).item()

    def matvec(v: np.ndarray) -> np.ndarray:
        return product(torch.from_numpy(np.array(v).reshape(-1)).to(start)).cpu().numpy()

    v0 = start.cpu().numpy()
    operator = LinearOperator((len(v0), len(v0)), matvec=matvec, dtype=v0.dtype)  # pyright: ignore[reportCallIssue]
    try:
        values = eigsh(
            operator,
            k=1,
            which="LA",
            v0=v0,
            tol=tolerance,  # pyright: ignore[reportArgumentType]
            maxiter=MAX_RESTARTS,
            return_eigenvectors=False,
        )
    except ArpackNoConvergence:
        warn(
            "no sharpness with a relative error of %g after %d restarts of Lanczos; raise"
            " diagnostics.sharpness.tolerance",
            tolerance,
            MAX_RESTARTS,
        )
        return math.nan
    return float(np.ravel(values)[0])


def hutchinson(product: Product, vectors: Iterable[Tensor]) -> tuple[float, float]:
    """Estimate the trace of a matrix H, and return the estimate and its standard error.

    E v'Hv = tr H for independent signs v_d = +-1 (Hutchinson 1990). `product` computes H v, and
    `vectors` are two or more such random vectors.
    """
    values = np.array([torch.dot(v.double(), product(v).double()).item() for v in vectors])
    return float(values.mean()), float(values.std(ddof=1) / math.sqrt(len(values)))
