"""Fits tables into the width of a terminal, for both plain text and Rich's tables."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from rich.cells import cell_len

MIN_WORDS_WIDTH = 12  # columns of words shrink to this width before any number wraps


def fit_columns(
    columns: Mapping[int, Sequence[str]], words: Collection[int], width: int, gap: int
) -> list[dict[int, int]]:
    """Choose the widths of a table's columns. Titles wrap first, then words, then numbers.

    If the longest words do not fit side by side, the last columns move to a further table, which
    repeats the first column.

    Args:
        columns: The title and the cells of each column, by its index.
        words: The indices of the columns that hold words instead of numbers.
        width: The available width.
        gap: The width between two columns.

    Returns:
        For each table to print, the widths of its columns by their index.
    """
    room = width - gap * (len(columns) - 1)
    widths, whole_cells, whole_numbers, whole_words = {}, {}, {}, {}
    for index, (title, *cells) in columns.items():
        widths[index] = longest_line([title, *cells])
        whole_cells[index] = longest_line([*title.split(), *cells])
        whole_words[index] = longest_line(" ".join([title, *cells]).split())
        if index == 0:
            whole_words[index] += 1  # further lines of a row may be indented
        whole_numbers[index] = whole_cells[index]
        if index in words:
            whole_numbers[index] = max(whole_words[index], MIN_WORDS_WIDTH)
    if sum(whole_words.values()) > room and len(columns) > 2:
        first, *others = columns.items()
        half = len(others) // 2
        left = fit_columns(dict([first, *others[:half]]), words, width, gap)
        right = fit_columns(dict([first, *others[half:]]), words, width, gap)
        return left + right
    for minimums in whole_cells, whole_numbers, whole_words, dict.fromkeys(columns, 1):
        while sum(widths.values()) > room:
            widest = max(widths, key=lambda index: widths[index] - minimums[index])
            if widths[widest] <= minimums[widest]:
                break
            widths[widest] -= 1
    return [widths]


def longest_line(texts: Iterable[str]) -> int:
    """Return the width of the longest line in `texts`, but at least 1."""
    return max([1, *(cell_len(line) for text in texts for line in text.splitlines())])
