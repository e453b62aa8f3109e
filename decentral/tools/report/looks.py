"""The colour and the dash of each curve.

A method has the same ones in all reports and figures, unless another method there has its colour.
"""

import math
import zlib
from collections.abc import Collection, Iterable, Sequence
from itertools import product
from typing import NamedTuple

# Colour-blind readers can tell these apart: "vibrant" from Paul Tol's technical note
# SRON/EPS/TN/09-002, with his indigo instead of its grey. page.css has the same colours.
BUILT_IN = ("#0077bb", "#ee7733", "#009988", "#cc3377", "#33bbee", "#882255", "#777777")
# For names that users give to methods.
OWN = ("#222222", "#332288", "#999933", "#cc3311", "#117733", "#ddaa33", "#7a4a1f")
COLOURS = (*BUILT_IN, *OWN)
DASHES = (  # points of line and gap
    (),
    (5, 2),
    (1.5, 1.5),
    (6, 1.5, 1.5, 1.5),
    (14, 2),
    (6, 1.5, 1.5, 1.5, 1.5, 1.5),
)
MOST = len(COLOURS) * len(DASHES)  # different looks
OWN_DASHES = (0, 4, 1)  # places of those that stand out
# A method's place here decides its look, so that built-in methods have different ones. Those in the
# first row have solid lines. All other names have a look by their hash.
METHODS = (
    *("parallel_sgd", "local_sgd", "gossip_sgd", "gossip_pga", "gossip_aga", "d2", "diloco"),
    *("post_local_sgd", "qsr", "hierarchical_sgd", "slowmo", "gradient_tracking", "gt_pga"),
    *("streaming_diloco", "sparseloco", "isoloco", "consensus_control", "gossip_cta", "qg_dsgdm"),
    *("decentlam", "sgp", "relay_sgd", "noloco", "gasloc", "choco_sgd", "zo_sgd", "cbo"),
    *("ad_psgd", "a2cid2", "momentum_tracking", "gut", "qg_gutm", "dpa", "dpa_1g"),
    *("fedprox", "scaffold", "proxskip", "extra"),
)


class Look(NamedTuple):
    """Places in COLOURS and DASHES."""

    colour: int
    dash: int


def look_of(method: str) -> Look:
    """The look that a method has unless it is taken.

    It depends on a built-in method's place in METHODS, or on the letters of another name. Names
    such as `Local-SGD` mean built-in methods too.
    """
    if (place := _place(method)) < len(METHODS):
        dash, colour = divmod(place, len(BUILT_IN))
        return Look(colour, dash)
    dash, colour = divmod(zlib.crc32(method.encode()), len(OWN))
    return Look(len(BUILT_IN) + colour, OWN_DASHES[dash % len(OWN_DASHES)])


def _place(method: str) -> int:
    """Its place in METHODS; after the last one for other names."""
    built_in = method.lower().replace("-", "_")
    return METHODS.index(built_in) if built_in in METHODS else len(METHODS)


def choose(curves: Sequence[tuple[str, str]], methods: Iterable[str] = ()) -> list[Look]:
    """A look for each curve: a method, and a variant of it.

    Each method has a colour of its own, as long as there are enough. The first variant has the look
    of its method, the others have its colour and another dash. If there is only one method, its
    variants have colours of their own. Up to MOST curves have different looks.

    methods  others whose looks stay free, so that they can have them in another figure
    """
    variants: dict[str, list[str]] = {}
    for method, variant in sorted(set(curves)):
        variants.setdefault(method, []).append(variant)
    if len(variants) == 1 and len(curves) > 1:
        (own,) = variants.values()
        numbers = {variant: i for i, variant in enumerate(own)}
        return [_numbered(numbers[variant]) for _, variant in curves]
    looks: dict[str, Look] = {}
    for method in sorted({*variants, *methods}, key=lambda name: (_place(name), name)):
        wanted, taken = look_of(method), {look.colour for look in looks.values()}
        if wanted.colour in taken and len(taken) < len(COLOURS):
            wanted = wanted._replace(colour=_other_colour(wanted.colour, taken))
        looks[method] = _free(wanted, looks.values())
    chosen = {(method, own[0]): looks[method] for method, own in variants.items()}
    for method, own in variants.items():
        for variant in own[1:]:
            taken = {*looks.values(), *chosen.values()}
            chosen[method, variant] = _free(looks[method], taken)
    return [chosen[curve] for curve in curves]


def _other_colour(wanted: int, taken: Collection[int]) -> int:
    """The free colour that is least like those taken. Colours for the same kind of names come
    first, so that a built-in method has its own one in another figure."""

    def rank(colour: int) -> tuple[bool, float]:
        is_same_kind = (colour < len(BUILT_IN)) == (wanted < len(BUILT_IN))
        return is_same_kind, min(math.dist(_rgb(colour), _rgb(other)) for other in taken)

    return max({*range(len(COLOURS))} - {*taken}, key=rank)


def _rgb(colour: int) -> bytes:
    return bytes.fromhex(COLOURS[colour][1:])


def _numbered(number: int) -> Look:
    """Different looks for the numbers below MOST. The first ones differ in colour and dash."""
    colours, dashes = len(COLOURS), len(DASHES)
    before = number // math.lcm(colours, dashes)  # from then on the same pairs would come again
    return Look(number % colours, (number + before) % dashes)


def _free(wanted: Look, taken: Collection[Look]) -> Look:
    """The look `wanted`; if it is taken, another dash of its colour, or else another colour."""
    for colour, dash in product(range(len(COLOURS)), range(len(DASHES))):
        look = Look((wanted.colour + colour) % len(COLOURS), (wanted.dash + dash) % len(DASHES))
        if look not in taken:
            return look
    return wanted
