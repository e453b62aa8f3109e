"""Divides the width of a terminal among the columns of a table."""

from collections.abc import Sequence


def narrowed(widths: Sequence[int], room: int, *minimums: Sequence[int]) -> list[int]:
    """Shrink `widths` until their sum fits `room`: to each of `minimums` in turn, and then to 1."""
    result = [*widths]
    for limits in *minimums, [1] * len(result):
        while sum(result) > room:
            spare = [width - limit for width, limit in zip(result, limits, strict=True)]
            if max(spare) <= 0:
                break
            result[spare.index(max(spare))] -= 1
    return result
