"""The keys of a config's `compare` section. Their docstrings appear in docs/compare.md."""

from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from decentral.config.limits import MAX_POINTS
from decentral.config.types import Keys
from decentral.records.budget import Budget
from decentral.records.run_directory import GAP, TRAIN_LOSS
from decentral.utils.numbers import Count, Positive, PositiveInt

VALIDATION = "validation_"
NO_TEST_METRIC = (
    "must not be a test metric, because the report compares the picked runs by those; use a metric"
    " of the validation set, such as validation_loss"
)
UNDECIDED: Final = "undecided"  # a value of `compare.finalists.best`


def _first_seeds(seeds: object) -> object:
    """Expand a number of seeds n to the list 0, ..., n-1. Leave other values unchanged."""
    return list(range(seeds)) if type(seeds) is int and 0 < seeds <= MAX_POINTS else seeds


def _pick_column(name: str) -> str:
    """Return the column for the metric `name`, such as `validation_f1` for `f1`."""
    if name.startswith("own_"):
        raise ValueError(NO_TEST_METRIC)
    is_column = name in (TRAIN_LOSS, GAP, "loss") or name.startswith((VALIDATION, "eval_"))
    return name if is_column else VALIDATION + name


Seeds = Annotated[list[Count], Field(min_length=1), BeforeValidator(_first_seeds)]


class PickConfig(Keys):
    """Picks the best values of some keys, such as the learning rate, for each method.

    Test metrics cannot be used for picking, because the report compares the picked runs by them.
    """

    keys: Annotated[list[str], Field(min_length=1)]
    """The keys of `grid` whose best value is picked."""
    by: Annotated[str, AfterValidator(_pick_column)] = "validation_loss"
    """The metric that determines the best run: `validation_loss`, `validation_accuracy`, one of
    the task's metrics such as `validation_f1`, `train_loss_of_mean`, `optimality_gap`, `loss`, or
    a number of the task's `evaluate`, such as `eval_auc`."""


class FinalistsConfig(Keys):
    """Runs more seeds for the best configs."""

    seeds: Seeds
    """The total number of seeds of each finalist, or a list of additional seeds."""
    best: Annotated[int, Field(ge=2)] | Literal["undecided"] | None = None
    """The number of finalists, or `undecided` for the best row and its undecided rivals; by
    default, every config that `pick` has chosen."""


class CompareConfig(Keys):
    """What a sweep varies, and where it runs."""

    grid: dict[str, Annotated[list[Any], Field(min_length=1)]] = Field(default={})
    """Dotted config keys, each with a list of values to try."""
    methods: dict[Annotated[str, Field(pattern=r"^[\w _-]+$")], dict[str, Any]] = Field(default={})
    """Method names, each with the keys and values that define it. These override the grid."""
    seeds: Seeds = Field(default=[0])
    """The number of seeds to run, or a list of seeds."""
    budget: Budget | None = None
    """Gives each run the same simulated seconds or bytes, instead of the same steps."""
    one_machine: bool | Annotated[list[Positive], Field(min_length=2)] = False
    """Adds one-machine runs, against which each speed-up is measured. A list gives their
    lengths as multiples of the budget or of `steps`; `true` doubles from 0.25 up to the number of
    workers."""
    baseline: str | None = None
    """The method that the report compares all other methods with."""
    pick: PickConfig | None = None
    """Picks the best values of some keys for each method."""
    finalists: FinalistsConfig | None = None
    """Runs more seeds for the configs that are best with `seeds`."""
    on: Literal["processes", "ray"] = "processes"
    """Run on `processes` of this machine, or as tasks of a `ray` cluster."""
    processes: PositiveInt | None = None
    """The number of concurrent runs; by default, as many as fit on the cores that the machine,
    container or SLURM job allows, and with `sim.device: cuda` at most one per GPU."""
    threads: PositiveInt = 1
    """The number of threads per run."""

    @property
    def all_seeds(self) -> list[int]:
        """`seeds`, followed by the additional seeds of the finalists."""
        return [*dict.fromkeys([*self.seeds, *(self.finalists.seeds if self.finalists else ())])]
