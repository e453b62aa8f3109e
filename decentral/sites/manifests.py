"""The schemas of a bucket's JSON files. Other sites write them, so every field is validated."""

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from decentral.sites import SITE
from decentral.utils.numbers import Count, NonNegative, PositiveInt

FORMAT = 2
NOBODY = "0" * 12
PIECE = 2**20  # model elements per file
Id = Annotated[str, Field(pattern=r"^[0-9a-f]{12}$")]  # random id of a run or a site's process
Label = Annotated[str, Field(pattern=f"^{SITE.pattern}$")]
Total = Annotated[int, Field(ge=0, lt=10**20)]


class Manifest(BaseModel):
    model_config = ConfigDict(frozen=True, allow_inf_nan=False)


class Parameter(Manifest):
    """A parameter of the model. `is_matrix` marks the hidden matrices, which IsoLoCo requires."""

    name: str
    shape: list[Count]
    dtype: str
    is_matrix: bool = False


class Run(Manifest):
    """The settings of a run, written by its first site.

    Attributes:
        same: The values that must be equal at all sites, keyed by their names in error messages.
        piece: The maximum number of model elements in a file.
        spread: The value of k in fragment.py for a round that stays open for a whole period.
        is_upgraded: Whether the first rounds of the run have format 1.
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
        """Return `tokens / total_tokens` or `steps / total_steps`; 0 if neither total is set."""
        if self.total_tokens is not None:
            return tokens / self.total_tokens
        return 0.0 if self.total_steps is None else steps / self.total_steps


class Buffers(Manifest):
    """The names of the model's buffers. Sites of 0.14 and earlier store only these names."""

    names: list[str]


class Head(Manifest):
    """The position of a fragment in the run, before round `number`.

    Attributes:
        closer: The site that closed the previous round. It distinguishes histories that diverged
            because files were deleted.
        steps: The counted steps of all sites.
        tokens: The counted tokens of all sites.
        recent: The norm and the steps of the median pseudo-gradient of each recent round.
    """

    number: Count = 0
    closer: Id = NOBODY
    steps: Total = 0
    tokens: Total = 0
    recent: list[tuple[NonNegative, PositiveInt]] = []


class Contribution(Manifest):
    """Describes a site's pseudo-gradient for a round. It is written after the pieces.

    Attributes:
        after: The `closer` of the round that the contribution builds on.
        tokens: The number of tokens, or 0 if the training loop does not report them.
        loss: The mean loss over the steps, if known.
        seconds: The duration of the steps.
        needs_s: See `Heartbeat`.
        norm: The norm of the pseudo-gradient, or None if it is not finite.
        lr_growth: The learning rate divided by that of the site's last counted contribution.
        tensors: With `clip_changes`, the norm of each tensor; in a closed round, its clipping
            factor.
        sketch: Signed sums of the elements. Nearly equal sketches reveal sites with the same data.
        first_batch: The checksum of the site's first batch, for the same purpose.
        checksums: The CRC-32 of each piece.
        size: The total bytes of all pieces.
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
    """Describes stored flat tensors of a fragment: the folder and checksums of their pieces."""

    folder: Annotated[str, Field(pattern=r"^[a-z0-9-]{1,64}$")]
    head: Head
    checksums: dict[Annotated[str, Field(pattern=r"^[a-z0-9_]{1,64}$")], list[int]]


class Closed(Manifest):
    """A closed round.

    Attributes:
        after: The `closer` of the previous round.
        head: The position of the fragment after this round.
        counted: The contributions in the mean, in the order of summation.
        left_out: The contributions that were excluded as outliers.
        mergers: The sites that upload the mean for all sites; each steps in if those before it have
            died. If the list is empty, each site downloads all pseudo-gradients.
        back_to: For a rollback, the round to which the run returns.
        model: For a rollback, the outer model of that round.
    """

    after: Id
    head: Head
    counted: list[Contribution] = []
    left_out: list[Contribution] = []
    mergers: list[Id] = []
    back_to: Count | None = None
    model: Saved | None = None


class Heartbeat(Manifest):
    """A site's sign of life, which it rewrites every `every_s` seconds.

    Attributes:
        date: Seconds since 1970, by the site's clock.
        needs_s: The seconds that the site needs to download a round, take one step, and upload.
        trouble: The reason why the site's work does not count, or None.
    """

    site: Label
    beats: Count
    date: float
    every_s: NonNegative
    needs_s: NonNegative = 0.0
    has_ended: bool = False
    trouble: Annotated[str, Field(max_length=2000)] | None = None


class Order(Manifest):
    """The order in which sites share the samples of a data set: see claims.py."""

    seed: Annotated[int, Field(ge=0, lt=2**63)] | None  # None disables shuffling
    block: Annotated[int, Field(gt=0, le=2**31)]
