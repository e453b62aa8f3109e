"""Implements the config key `scale_lr`, which adapts the learning rate to the batch size."""

import math
from collections.abc import Callable, Mapping
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Strict, ValidationError

from decentral.config.options import validation_error
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.utils.numbers import NonNegative

# Takes a parameter group and a number of workers, and returns the options that change.
Rescale = Callable[[Mapping[str, Any], int], dict[str, Any]]
ADAPTIVE = "adam", "adamw", "nadam", "radam", "rmsprop"


class _Scalable(BaseModel):
    """The optimizer's options that a rule may change, with torch's defaults."""

    model_config = ConfigDict(strict=True)

    lr: NonNegative
    betas: Annotated[tuple[float, float], Strict(False)] = (0.9, 0.999)  # of Adam and its relatives
    alpha: float = 0.99  # of RMSprop
    eps: float = 1e-8


def scale_learning_rate(config: Config) -> Config:
    """Return the config with `scale_lr` applied to the optimizer's options, for all workers.

    `scale_lr` is then removed. An elastic run keeps it for `rescale_of`, with the batch of all
    workers as the reference, so that applying it again changes nothing.

    With kappa = samples in a step of all workers / reference_batch:

        linear    lr <- kappa lr              for SGD (Goyal et al. 2017, arXiv 1706.02677)
        sqrt      lr <- sqrt(kappa) lr        for Adam and RMSprop, with
                  1 - beta2 <- kappa (1 - beta2)    (rmsprop: alpha for beta2)
                  eps <- eps / sqrt(kappa)

    sqrt is from Malladi et al., On the SDEs and Scaling Rules for Adaptive Gradient Algorithms,
    NeurIPS 2022, arXiv 2205.10287. Their rule also scales 1 - beta1. Here beta1 is unchanged,
    because 0.9 would become 0 at kappa = 10. For other optimizers, sqrt changes only the learning
    rate.

    Raises:
        UserError: if the config has two optimizers, full batches, or a schedule that sets the
            learning rate itself, or if kappa (1 - beta2) >= 1.
    """
    scale = config.scale_lr
    schedule = config.lr_schedule
    name = config.optimizer.name
    assert scale is not None
    if name is None:
        raise UserError(
            "works with one optimizer only; change both learning rates by hand", "scale_lr"
        )
    if schedule is not None and schedule_sets_lr(config):
        raise UserError(
            f"{schedule.name} sets the learning rate itself; scale lr_schedule.max_lr by hand",
            "scale_lr",
        )
    if config.task.sampling == "full":
        raise UserError(
            "requires a batch size, and task.sampling=full has none; set optimizer.lr directly",
            "scale_lr",
        )
    options = config.optimizer.options
    try:
        old = _Scalable.model_validate(options)
    except ValidationError as error:
        raise validation_error(error, "optimizer") from None
    batch = config.workers * config.samples_per_step
    kappa = batch / scale.reference_batch
    factor = lr_factor(scale.rule, kappa)
    is_elastic = config.min_workers is not None
    options |= _scaled(old.model_dump(), name, scale.rule, kappa)
    if groups := config.optimizer.param_groups:
        options["param_groups"] = {
            label: group.model_copy(update={"lr": group.lr and group.lr * factor})
            for label, group in groups.items()
        }
    if scale.rule == "sqrt" and name in ADAPTIVE:
        beta2 = old.alpha if name == "rmsprop" else old.betas[1]
        if kappa * (1 - beta2) >= 1:
            raise UserError(
                f"the sqrt rule needs kappa (1 - beta2) < 1, where kappa is {batch} /"
                f" {scale.reference_batch} = {kappa:g} and {name} has {beta2} for beta2; set a"
                " larger reference_batch, or rule: linear",
                "scale_lr.reference_batch",
            )
    optimizer = config.optimizer.model_copy(update=options)
    kept = scale.model_copy(update={"reference_batch": batch}) if is_elastic else None
    return config.model_copy(update={"optimizer": optimizer, "scale_lr": kept})


def has_scaled_lr(config: Config) -> bool:
    """Return whether `scale_lr` was applied to `config`. Its removal leaves the key set."""
    return "scale_lr" in config.model_fields_set


def schedule_sets_lr(config: Config) -> bool:
    """Return whether the schedule ignores the optimizer's learning rate."""
    schedule = config.lr_schedule
    return schedule is not None and (schedule.name == "cyclic" or "max_lr" in schedule.options)


def scaled_for(config: Config, workers: int) -> Config:
    """Return `config` with the optimizer's options that `scale_lr` gives a run of `workers`."""
    scale = config.scale_lr
    batch = workers * config.samples_per_step
    if scale is None or scale.reference_batch == batch:
        return config
    optimizer = scale_learning_rate(config.model_copy(update={"workers": workers})).optimizer
    scale = scale.model_copy(update={"reference_batch": batch})
    return config.model_copy(update={"optimizer": optimizer, "scale_lr": scale})


def rescale_of(config: Config) -> Rescale | None:
    """Return the function that applies `scale_lr` for the present workers, or None without it."""
    scale = config.scale_lr
    if scale is None:
        return None

    def rescale(group: Mapping[str, Any], workers: int) -> dict[str, Any]:
        kappa = workers * config.samples_per_step / scale.reference_batch
        return {} if kappa == 1 else _scaled(group, config.optimizer.name, scale.rule, kappa)

    return rescale


def lr_factor(rule: str, kappa: float) -> float:
    """Return the factor of the learning rate for a batch that is `kappa` times as large."""
    return kappa if rule == "linear" else math.sqrt(kappa)


def _scaled(
    options: Mapping[str, Any], optimizer: str | None, rule: str, kappa: float
) -> dict[str, Any]:
    """Return the `options` that `rule` changes for a batch that is `kappa` times as large."""
    scaled = {"lr": options["lr"] * lr_factor(rule, kappa)}
    if rule != "sqrt" or optimizer not in ADAPTIVE:
        return scaled
    scaled["eps"] = options["eps"] / math.sqrt(kappa)
    if optimizer == "rmsprop":
        scaled["alpha"] = 1 - kappa * (1 - options["alpha"])
    else:
        beta1, beta2 = options["betas"]
        scaled["betas"] = [beta1, 1 - kappa * (1 - beta2)]
    return scaled
