"""What the JSON files of a bucket say. Others have written them, so each field is checked."""

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from decentral.config.types import Count, NonNegative, PositiveInt
from decentral.sites import SITE

FORMAT = 2
NOBODY = "0" * 12
PIECE = 2**20  # numbers of the model in one file
Id = Annotated[str, Field(pattern=r"^[0-9a-f]{12}$")]  # random: of a run, or a process of a site
Label = Annotated[str, Field(pattern=f"^{SITE.pattern}$")]
Total = Annotated[int, Field(ge=0, lt=10**20)]


class Manifest(BaseModel):
    model_config = ConfigDict(frozen=True, allow_inf_nan=False)


class Parameter(Manifest):
    """is_matrix: whether it is a hidden matrix, which IsoLoCo treats as one."""

    name: str
    shape: list[Count]
    dtype: str
    is_matrix: bool = False


class Run(Manifest):
    """What the first site has set for the run.

    same: what must be the same at all sites, by its name in an error.
    piece: how many numbers of the model a file has at most.
    spread: k in fragment.py, for a round that is open for a whole period.
    is_upgraded: whether its first rounds have format 1.
    """

    format: int = FORMAT
    id: Id
    same: dict[str, Any]
    parameters: list[Parameter]
    piece: PositiveInt = PIECE
    spread: NonNegative = 0.5
    leaves_out_outliers: bool = True
    is_upgraded: bool = False
    total_steps: PositiveInt | None = None
    total_tokens: PositiveInt | None = None

    def share(self, steps: float, tokens: float) -> float:
        """How much of the run so many steps and tokens are; 0 if it has no end."""
        if self.total_tokens is not None:
            return tokens / self.total_tokens
        return 0.0 if self.total_steps is None else steps / self.total_steps


class Buffers(Manifest):
    """The names of the model's buffers, which the bucket does not store."""

    names: list[str]


class Head(Manifest):
    """Where a fragment stands before the round `number`.

    closer: of the round before. It tells two histories apart, if files were deleted.
    steps, tokens: that count, of all sites.
    recent: the norm and the steps of a usual pseudo-gradient in each of the last rounds.
    """

    number: Count = 0
    closer: Id = NOBODY
    steps: Total = 0
    tokens: Total = 0
    recent: list[tuple[NonNegative, PositiveInt]] = []


class Contribution(Manifest):
    """A site's pseudo-gradient for a round. It is written after the pieces.

    after: the `closer` of the round that it builds on.
    tokens: 0 if the loop does not tell them. loss: the mean over the steps, if it is known.
    seconds: in which the steps were taken. needs_s: see `Heartbeat`.
    norm: None if it is not finite. lr_growth: since the site's last contribution that counted.
    tensors: for `clip_changes`, the norm of each tensor; in a closed round, its factor.
    sketch, first_batch: some sums, and a checksum, which are equal if sites have the same data.
    checksums: CRC-32 of each piece. size: bytes of all pieces.
    """

    id: Id
    site: Label
    after: Id = NOBODY
    steps: Annotated[int, Field(gt=0, lt=10**15)]
    tokens: Total = 0
    loss: float | None = None
    seconds: NonNegative = 0.0
    needs_s: NonNegative = 0.0
    norm: NonNegative | None = None
    lr_growth: NonNegative = 1.0
    tensors: list[NonNegative] = []
    sketch: list[float] = []
    first_batch: int | None = None
    checksums: list[int] = []
    size: Total = 0


class Saved(Manifest):
    """Flat tensors of a fragment: the folder with their pieces, and the checksums of these."""

    folder: Annotated[str, Field(pattern=r"^[a-z0-9-]{1,64}$")]
    head: Head
    checksums: dict[Annotated[str, Field(pattern=r"^[a-z0-9_]{1,64}$")], list[int]]


class Closed(Manifest):
    """A round that is over. `head` is where the fragment stands after it.

    counted: in the order in which they are added up. left_out: outliers.
    mergers: the sites that write the mean for all, each if those before it are gone. If there are
        none, each site reads all pseudo-gradients.
    back_to, model: if the round is a rollback, to which round, and its outer model.
    """

    after: Id
    head: Head
    counted: list[Contribution] = []
    left_out: list[Contribution] = []
    mergers: list[Id] = []
    back_to: Count | None = None
    model: Saved | None = None


class Heartbeat(Manifest):
    """A site writes this again every `every_s` seconds.

    date: seconds since 1970, by the site's own clock.
    needs_s: how long it needs from a closed round to its next contribution, if it trains one step.
    trouble: why its work does not count, if it does not.
    """

    site: Label
    beats: Count
    date: float
    every_s: NonNegative
    needs_s: NonNegative = 0.0
    has_ended: bool = False
    trouble: Annotated[str, Field(max_length=2000)] | None = None


class Order(Manifest):
    """How sites share the samples of a data set: see claims.py."""

    seed: Annotated[int, Field(ge=0, lt=2**63)] | None  # None: they are not shuffled
    block: Annotated[int, Field(gt=0, le=2**31)]
