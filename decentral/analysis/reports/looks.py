"""Assign a colour and a dash pattern (a "look") to each curve.

A method has the same look in all reports and figures, unless another method in the same figure has
its colour. A user-defined name also avoids colours that are similar to another method's.
"""

import math
import zlib
from collections.abc import Collection, Iterable, Sequence
from itertools import product
from typing import NamedTuple

from decentral.analysis.results.final_results import Results

# A colour-blind-safe palette: "vibrant" from Paul Tol's technical note SRON/EPS/TN/09-002, with his
# wine instead of its red. page.css has the same colours.
BUILT_IN = ("#0077bb", "#ee7733", "#009988", "#cc3377", "#33bbee", "#882255", "#777777")
# Colours for user-defined method names. None is black, whose band would be the grey one's.
CUSTOM = ("#aa44dd", "#332288", "#999933", "#cc3311", "#117733", "#ddaa33", "#7a4a1f")
COLOURS = (*BUILT_IN, *CUSTOM)
SIMILAR_DISTANCE = 85  # in RGB; red and orange are closer than this
DASHES = (  # alternating lengths of line and gap, in points
    (),
    (5, 2),
    (1.5, 1.5),
    (6, 1.5, 1.5, 1.5),
    (14, 2),
    (6, 1.5, 1.5, 1.5, 1.5, 1.5),
)
MAX_LOOKS = len(COLOURS) * len(DASHES)
CUSTOM_DASHES = (0, 4, 1)  # indices of the most distinctive dash patterns
# The index in this list determines a built-in method's look, so all of them differ. The methods in
# the first row have solid lines. Any other name gets a look from its hash.
METHODS = (
    *("parallel_sgd", "local_sgd", "gossip_sgd", "gossip_pga", "gossip_aga", "d2", "diloco"),
    *("post_local_sgd", "qsr", "hierarchical_sgd", "slowmo", "gradient_tracking", "gt_pga"),
    *("streaming_diloco", "sparseloco", "isoloco", "consensus_control", "gossip_cta", "qg_dsgdm"),
    *("decentlam", "sgp", "relay_sgd", "noloco", "gasloc", "choco_sgd", "zo_sgd", "cbo"),
    *("ad_psgd", "a2cid2", "momentum_tracking", "gut", "qg_gutm", "dpa", "dpa_1g"),
    *("fedprox", "scaffold", "proxskip", "extra"),
)


class Look(NamedTuple):
    """A line style, as indices into COLOURS and DASHES."""

    colour: int
    dash: int


def look_of(method: str) -> Look:
    """Return the default colour and dash pattern of a method's curve.

    They depend on the index in METHODS for a built-in method, and on a hash of the name otherwise.
    Spellings such as `Local-SGD` count as built-in methods.
    """
    if (place := _method_index(method)) < len(METHODS):
        dash, colour = divmod(place, len(BUILT_IN))
        return Look(colour, dash)
    dash, colour = divmod(zlib.crc32(method.encode()), len(CUSTOM))
    return Look(len(BUILT_IN) + colour, CUSTOM_DASHES[dash % len(CUSTOM_DASHES)])


def _method_index(method: str) -> int:
    built_in = method.lower().replace("-", "_")
    return METHODS.index(built_in) if built_in in METHODS else len(METHODS)


def choose(curves: Sequence[tuple[str, str]], methods: Iterable[str] = ()) -> list[Look]:
    """Choose a colour and a dash pattern for each curve.

    Each method gets a distinct colour while there are enough colours. Curves of the same method
    differ in their dashes. If there is only one method, its curves get distinct colours instead. Up
    to MAX_LOOKS curves are distinguishable.

    Args:
        curves: The method name and the label of each curve.
        methods: Additional methods whose styles stay reserved for use in other figures.
    """
    variants: dict[str, list[str]] = {}
    for method, variant in sorted(set(curves)):
        variants.setdefault(method, []).append(variant)
    if len(variants) == 1 and len(curves) > 1:
        (names,) = variants.values()
        return [_numbered(names.index(variant)) for _, variant in curves]
    looks: dict[str, Look] = {}
    for method in sorted({*variants, *methods}, key=lambda name: (_method_index(name), name)):
        wanted = look_of(method)
        taken = {look.colour for look in looks.values()}
        if _is_confusable(wanted.colour, taken) and len(taken) < len(COLOURS):
            wanted = wanted._replace(colour=_other_colour(wanted.colour, taken))
        looks[method] = _unused_look(wanted, looks.values())
    chosen = {(method, names[0]): looks[method] for method, names in variants.items()}
    for method, names in variants.items():
        for variant in names[1:]:
            taken = {*looks.values(), *chosen.values()}
            chosen[method, variant] = _unused_look(looks[method], taken)
    return [chosen[curve] for curve in curves]


def looks_of(results: Results) -> list[Look]:
    """Choose the look of each group. It is the same under all conditions, which have own panels."""
    methods = [group.method for group in results.groups]
    return choose([*zip(methods, results.variants, strict=True)], results.all_methods)


def _is_confusable(colour: int, taken: Collection[int]) -> bool:
    """Return whether the colour index is taken, or is a custom colour similar to a taken one."""
    if colour < len(BUILT_IN):
        return colour in taken
    return any(math.dist(_rgb(colour), _rgb(other)) < SIMILAR_DISTANCE for other in taken)


def _other_colour(wanted: int, taken: Collection[int]) -> int:
    """Replace the colour index `wanted` by the unused one that differs most from `taken`.

    Colours from the same palette as `wanted` (built-in or custom) are preferred, so that a custom
    method does not take the colour that a built-in method has in another figure.
    """

    def rank(colour: int) -> tuple[bool, float]:
        is_same_kind = (colour < len(BUILT_IN)) == (wanted < len(BUILT_IN))
        return is_same_kind, min(math.dist(_rgb(colour), _rgb(other)) for other in taken)

    return max({*range(len(COLOURS))} - {*taken}, key=rank)


def _rgb(colour: int) -> bytes:
    return bytes.fromhex(COLOURS[colour][1:])


def _numbered(number: int) -> Look:
    """Return a distinct pair of colour and dash pattern for each `number` below MAX_LOOKS."""
    colours, dashes = len(COLOURS), len(DASHES)
    shift = number // math.lcm(colours, dashes)  # shift the dashes when the pairs would repeat
    return Look(number % colours, (number + shift) % dashes)


def _unused_look(wanted: Look, taken: Collection[Look]) -> Look:
    """Return a line style that is not in `taken`, staying as close to `wanted` as possible.

    Other dash patterns are tried before other colours. If all styles are taken, return `wanted`.
    """
    for colour, dash in product(range(len(COLOURS)), range(len(DASHES))):
        look = Look((wanted.colour + colour) % len(COLOURS), (wanted.dash + dash) % len(DASHES))
        if look not in taken:
            return look
    return wanted
