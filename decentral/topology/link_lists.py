"""Parses lists of links: networkx edge lists, and tables written by hand or by spreadsheets."""

import ast
import re
from collections.abc import Iterator
from itertools import dropwhile, islice
from typing import Any

import networkx as nx
import numpy as np

from decentral.config.decoding import NUMBER, QUOTED, check_commas, split_cells, split_rows
from decentral.errors import UserError
from decentral.topology.link_units import UNITS, column_name, is_amount
from decentral.topology.own import MAX_ROUNDING, from_matrix

ENDPOINT_COLUMNS = (("source", "target"), ("from", "to"), ("src", "dst"), ("node1", "node2"))
KNOWN_COLUMNS = {*UNITS, "mixing", "weight"}
MAX_HEADER_ROW = 5  # the header may follow some title rows
SAMPLE = 2**18  # characters from which `link_ends` detects the separator
COMMENT = re.compile(r"\s*([#%]|sep=)")  # Excel declares its separator
FAILED_FORMULA = re.compile(r"#(N/A|REF!|NAME\?|VALUE!|DIV/0!|NUM!|NULL!)")
# How networkx writes NumPy's scalars, such as np.float64(0.5) and np.True_.
NUMPY_SCALAR = re.compile(r"\bnp\.(?:(?:float\d+|u?int\d+|str_)\(([^()]*)\)|(True|False)_)")

Row = tuple[int, list[str], str]  # line, columns, and attributes in braces


def parse_links(text: str, spaces: bool) -> nx.Graph:
    """Parse a text with one link per line into an undirected multigraph.

    A line has two node names, optionally followed by a weight or by attributes as a Python
    dictionary. A header such as source,target,latency_ms may name the columns. Without a header,
    the first line may be the number of nodes, as in decentralizepy. A square table of numbers is
    read as a matrix instead; see `_matrix_graph`. A cell in double quotes may contain separators
    and line breaks.

    Args:
        text: the lines, with columns separated by tabs, semicolons, commas or whitespace.
        spaces: whether to prefer whitespace as the separator if the lines allow it.

    Returns:
        The graph. Its nodes are in numerical order if all names are integers, and otherwise in
        order of appearance. If decentral knows none of the additional columns, the graph attribute
        `unknown_columns` lists those with numbers. Without a header, a third column becomes the
        links' `weight`, and the graph attribute `unnamed_column` is set. `absent_directions` lists
        the reverse of each link that goes one way according to the column Type, and
        `both_directions` the pairs that have a line for each direction.

    Raises:
        ValueError: if a line does not describe a link.
    """
    rows = [*_rows(text, _separator(text, spaces))]
    if (graph := _matrix_graph(rows)) is not None:
        return graph
    named, rows = _named_columns(rows)
    has_count = named is None and len(rows) > 1 and len(rows[0][1]) == 1
    count = whole_number(rows[0][1][0]) if has_count else None
    rows = rows if count is None else rows[1:]
    columns = named or ["source", "target", "weight"]
    check_commas([field for _, fields, _ in rows for field in fields])
    links = []
    for line, fields, attributes in rows:
        link = dict(zip(columns, fields, strict=False))
        u, v = link.pop("source", ""), link.pop("target", "")
        if any(fields[len(columns) :]) or not u or not v:
            raise ValueError(
                f"line {line} must have two names and perhaps a weight, but has {fields}; name"
                " other columns in the first line, such as source,target,latency_ms"
            )
        data = {name: _value(value) for name, value in link.items() if value}
        if attributes:
            data |= ast.literal_eval(NUMPY_SCALAR.sub(r"\1\2", attributes))
        links.append((u, v, data))
    numbers = {name: whole_number(name) for u, v, _ in links for name in (u, v)}
    others = [
        name for name in columns if name and any(is_amount(data.get(name)) for *_, data in links)
    ]
    graph = nx.MultiGraph()
    if others and KNOWN_COLUMNS.isdisjoint({*others}.union(*(data for *_, data in links))):
        graph.graph["unknown_columns"] = others
    if named is None and any(any(fields[2:]) for _, fields, _ in rows):
        graph.graph["unnamed_column"] = True
    if None not in numbers.values():
        graph.add_nodes_from(sorted({*numbers.values()}))
        links = [(numbers[u], numbers[v], data) for u, v, data in links]
    graph.add_edges_from(links)
    pairs = {(u, v) for u, v, _ in links}
    graph.graph["both_directions"] = {(u, v) for u, v in pairs if (v, u) in pairs}
    pairs |= {(v, u) for u, v, data in links if str(data.get("type")).lower() != "directed"}
    if absent := [(v, u) for u, v in pairs if (v, u) not in pairs]:
        graph.graph["absent_directions"] = absent
    if count not in (None, len(graph)):
        raise ValueError(f"its first line declares {count} nodes, but its links have {len(graph)}")
    return graph


def link_ends(text: str, spaces: bool) -> Iterator[list[str]]:
    """Yield the node names of each link below the first rows, to count nodes before parsing."""
    rows = _rows(text, _separator(text[:SAMPLE], spaces))
    u, v = 0, 1
    for _, fields, _ in islice(rows, MAX_HEADER_ROW):
        names = [*map(column_name, fields)]
        if pair := _endpoint_columns(names):
            u, v = map(names.index, pair)
    for _, fields, _ in rows:
        yield fields[u : u + 1] + fields[v : v + 1]


def _matrix_graph(rows: list[Row]) -> nx.Graph | None:
    """Read the rows as a matrix, or return None if they are links.

    The matrix may follow title rows, and have the nodes' names above it, to its left, or both. A
    title or a corner such as `latency_ms` says that the entries are this attribute of the links.
    """
    if any(attributes for *_, attributes in rows):
        return None
    lines = [[*dropwhile(lambda field: not field, fields[::-1])][::-1] for _, fields, _ in rows]
    attribute = None
    for start in range(min(len(lines), MAX_HEADER_ROW + 1)):
        above, body = lines[start - 1] if start else [], lines[start:]
        n = len(body)
        if _names_links(above) and len(above) == len(body[0]):
            return None
        for label in map(column_name, [" ".join(above), *above[:1]]):
            if label in UNITS:
                attribute = label
        if len(above) > 1 and all(map(NUMBER.fullmatch, above)) and not _counts(above):
            return None  # a link, and not a title
        names = [fields[0] for fields in body]
        if n > 2 and above[-n:] == names and len(rows[start][1]) == n + 1:
            body = [_matrix_row(fields, place, names) for place, fields in enumerate(body)]
        index = names if len(body[0]) == n + 1 else []
        if (matrix := _matrix([fields[bool(index) :] for fields in body])) is None:
            continue
        header = above[-n:] if len(above) in (n, len(body[0])) else []
        is_plausible = attribute is not None or _is_plausible(matrix, header, index)
        if len({*index}) == len(index) and is_plausible and (n > 2 or {*header} >= {*index}):
            return _named_graph(matrix, header if len({*header}) == n else [], index, attribute)
    return None


def _matrix_row(fields: list[str], place: int, names: list[str]) -> list[str]:
    """Return row `place` of a matrix between the nodes `names`, with 0 for an empty diagonal.

    Raises:
        ValueError: if another entry is not a number.
    """
    entries = fields[1:] + [""] * (len(names) + 1 - len(fields))
    entries[place] = entries[place] or "0"
    for name, entry in zip(names, entries, strict=False):
        if not NUMBER.fullmatch(entry):
            raise ValueError(
                f"it is a matrix, but the entry of {fields[0]} and {name} is {entry!r}; write a"
                " number, or 0 if they have no link"
            )
    return [fields[0], *entries]


def _names_links(fields: list[str]) -> bool:
    """Return whether `fields` are the header of a list of links, and not of a matrix."""
    names = [*map(column_name, fields)]
    pairs = [pair for pair in ENDPOINT_COLUMNS if pair != ("node1", "node2")]  # may be workers
    has_attributes = "weight" in names[2:] or any(name in UNITS for name in names[1:])
    return has_attributes or any({*pair} <= {*names} for pair in pairs)


def _is_plausible(matrix: np.ndarray, header: list[str], index: list[str]) -> bool:
    """Return whether a square table is a matrix. A list of links can be square by chance."""
    n = len(matrix)
    diagonal, others = matrix.diagonal(), matrix[~np.eye(n, dtype=bool)]
    # A worker's latency to itself is 0, or far below all others.
    has_distances = not diagonal.any() or 3 * diagonal.max() < others.min()
    if n > 2 and has_distances:
        return True
    if n > 3:
        return bool(matrix.max() <= 1 or (matrix == matrix.T).all() or {*header} == {*index})
    has_shares = matrix.max() <= 1 and (matrix[:, :2] % 1).any()
    is_adjacency = n == 3 and np.isin(matrix, (0, 1)).all() and len({*diagonal}) == 1
    return bool(has_shares or is_adjacency or (index and header == index and has_distances))


def _named_graph(
    matrix: np.ndarray, header: list[str], index: list[str], attribute: str | None
) -> nx.Graph:
    """Convert a matrix to a graph. `header` and `index` name its columns and rows, or are empty."""
    columns, rows = ([name.casefold() for name in names] for names in (header, index))
    if header and {*columns} == {*rows} and len({*rows}) == len(rows):
        matrix = matrix[:, [*map(columns.index, rows)]]
    elif header != index and not (_counts(header) or _counts(index)):
        raise ValueError(
            f"a matrix must have the same names for rows and columns, but has the rows {index}"
            f" and the columns {header}"
        )
    names = header if _counts(index) and {*columns} != {*rows} else index
    return nx.relabel_nodes(_graph_of(matrix, attribute), dict(enumerate(names)))


def _counts(names: list[str]) -> bool:
    """Return whether `names` only count from 0 or 1, as a default index does, or are empty."""
    return any(names == [*map(str, range(first, first + len(names)))] for first in (0, 1))


def _matrix(rows: list[list[str]]) -> np.ndarray | None:
    """Return the rows as a square matrix, as `np.savetxt` writes one, or None."""
    n = len(rows)
    if n < 2 or any(len(fields) != n for fields in rows):
        return None
    if not all(NUMBER.fullmatch(field) for fields in rows for field in fields):
        return None
    return np.array([[_value(field) for field in fields] for fields in rows], dtype=float)


def _graph_of(matrix: np.ndarray, attribute: str | None) -> nx.Graph:
    """Convert a matrix of a link `attribute`, or an adjacency or mixing matrix, to a graph."""
    n = len(matrix)
    if attribute or np.isin(matrix, (0, 1)).all():
        graph = nx.empty_graph(n, nx.Graph if (matrix == matrix.T).all() else nx.DiGraph)
        for i, j in np.argwhere(matrix).tolist():
            graph.add_edge(i, j)
            if attribute:
                graph.edges[i, j][attribute] = float(matrix[i, j])
        return graph
    try:
        return from_matrix(matrix, n)
    except UserError as error:
        sums = matrix.sum(axis=1)
        if np.allclose(sums, 1, atol=MAX_ROUNDING) and matrix.min() < 0:
            raise ValueError(error.message) from None
        raise ValueError(
            f"it is a {n} x {n} matrix, but neither an adjacency matrix of 0 and 1, nor a mixing"
            f" matrix whose rows sum to 1 (they sum to {sums.min():.7g} to {sums.max():.7g})."
            " For a matrix of latencies or bandwidths, add the first line latency_ms or"
            " bandwidth_gbps. For a list of links, add one such as source,target,latency_ms"
        ) from None


def other_spellings(graph: nx.Graph) -> dict[str, str]:
    """Map variant spellings of node names to the first spelling, as in {"zurich": "Zurich"}.

    Variants differ only in case or spaces. Two names that are linked count as different workers.
    """
    first: dict[str, str] = {}
    spellings = {}
    for name in graph:
        if isinstance(name, str):
            earlier = first.setdefault(" ".join(name.casefold().split()), name)
            if earlier != name and not graph.has_edge(earlier, name):
                spellings[name] = earlier
    return spellings


def whole_number(name: Any) -> int | None:
    """Return the integer that a node name such as 1, "1" or "1.0" denotes, or None."""
    value = _value(str(name))
    return int(value) if not isinstance(value, str) and value == value // 1 else None


def _value(text: str) -> int | float | str:
    """Parse a number, which may have a decimal comma. Return any other text unchanged."""
    if not NUMBER.fullmatch(text):
        return text
    return int(text) if text.isdecimal() else float(text.replace(",", "."))


def _rows(text: str, mark: str) -> Iterator[Row]:
    """Yield the rows of `text`, split at the separator `mark`. Skip comments and empty rows."""
    ends = "{#" if mark == " " else "{"  # outside quotation marks, these end the columns
    columns_pattern = re.compile(f'(?:[^"{ends}]+|"[^"]*")*')
    # Quotation marks in a comment or among the attributes do not open a cell.
    single = re.compile(f'{COMMENT.pattern}|(?:[^"{ends}]|"[^"]*")*[{ends}]')
    next_line = 1
    for row in split_rows(text, mark, single):
        line = next_line
        next_line += row.count("\n") + 1
        if FAILED_FORMULA.search(row):
            raise ValueError(f"line {line} has a formula that failed: {row.strip():.80}")
        if COMMENT.match(row):
            continue
        columns = columns_pattern.match(row)
        assert columns is not None, "the pattern matches an empty text"
        rest = row[columns.end() :]
        if rest.startswith('"'):
            raise ValueError(f"line {line} has a quotation mark too many")
        fields = split_cells(columns[0], mark)
        if any(fields):
            yield line, fields, rest if rest.startswith("{") else ""


def _separator(text: str, spaces: bool) -> str:
    """Detect the column separator of `text`: a tab, a semicolon, a comma or a space.

    If `spaces` is true, a space is preferred when that splits each line into two names and numbers.
    """
    text = "\n".join(line for line in text.split("\n") if not COMMENT.match(line))
    lines = [line.partition("{")[0] for line in QUOTED.sub('""', text).split("\n")]
    lines = [line for line in lines if line.strip()]
    if spaces and all(map(_is_split_by_spaces, lines[1:] or lines)):
        return " "
    return next((mark for mark in "\t;," if 2 * sum(mark in li for li in lines) > len(lines)), " ")


def _is_split_by_spaces(line: str) -> bool:
    """Return whether whitespace alone splits `line` into two names and numbers."""
    first, *others = line.split()
    if not others or first.endswith((",", ";")) or re.search('"[,;]|[,;]"', line):
        return False
    return all(map(NUMBER.fullmatch, others[1:]))


def _endpoint_columns(names: list[str]) -> tuple[str, str] | None:
    """Return the pair of ENDPOINT_COLUMNS that is among the column `names`, or None."""
    return next((pair for pair in ENDPOINT_COLUMNS if {*pair} <= {*names}), None)


def _named_columns(rows: list[Row]) -> tuple[list[str] | None, list[Row]]:
    """Return the column names in the header, or None without a header, and the data rows."""
    for place, (line, fields, _) in enumerate(rows[:MAX_HEADER_ROW]):
        names = [*map(column_name, fields)]
        pair = _endpoint_columns(names)
        if pair is None and place == 0 and len(names) > 1 and _looks_like_header(rows):
            pair = names[0], names[1]
            if KNOWN_COLUMNS.isdisjoint(names):
                _refuse_damaged_matrix([fields for _, fields, _ in rows[1:]])
        known = {*names}.intersection(UNITS)
        if known and (pair is None or known & {*pair}):
            raise ValueError(
                f"line {line} must name the columns of two nodes, such as"
                f" source,target,{min(known)}, but has {fields}"
            )
        if pair is not None:
            ends = dict(zip(pair, ("source", "target"), strict=True))
            return [ends.get(name, name) for name in names], rows[place + 1 :]
    return None, rows


def _refuse_damaged_matrix(rows: list[list[str]]) -> None:
    """Raise ValueError if `rows` are nearly a matrix, whose entries would be read as nodes."""

    def is_entry(field: str) -> bool:
        return not isinstance(value := _value(field), str) and 0 <= value <= 1

    n = len(rows)
    has_entries = [sum(map(is_entry, column)) >= n - 1 for column in zip(*rows, strict=False)]
    if n > 3 and sum(has_entries) >= n - 1 and any(has_entries[:2]) and len(has_entries) >= n:
        raise ValueError(
            "it looks like a matrix, but is not square or has an entry that is not a number. A list"
            " of links begins with a line such as source,target,latency_ms"
        )


def _looks_like_header(rows: list[Row]) -> bool:
    """Return whether the first row is a header: it has no numbers, but the rows below it do."""
    (_, first, _), *others = rows

    def numbers(column: int) -> bool:
        return all(column < len(row) and NUMBER.fullmatch(row[column]) for _, row, _ in others)

    below = numbers(2) if len(first) > 2 else numbers(0) and numbers(1)
    return bool(others) and below and not any(map(NUMBER.fullmatch, first))
