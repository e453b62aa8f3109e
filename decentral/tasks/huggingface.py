"""Reads columns of data sets on Hugging Face, with the package `datasets`."""

from collections.abc import Mapping
from typing import Any

from decentral.errors import UserError
from decentral.imports import install_command


def load_columns(
    path: str, subset: str | None, split: str, wanted: Mapping[str, str | None]
) -> list[list[Any]]:
    """The columns of a split, in memory.

    wanted: the type of each column, such as ClassLabel, and its name, or None for the only column
        of this type.

    Raises UserError if the package or the data are missing, or a column is not clear.
    """
    try:
        import datasets
    except ImportError:
        raise UserError(
            f"data from Hugging Face need a package; {install_command('datasets')}", "task.data"
        ) from None
    try:
        rows: Any = datasets.load_dataset(path, subset, split=split)
    except Exception as error:  # it raises many kinds
        cause: BaseException = error
        while cause.__cause__ is not None:  # such as a wrong line of a table, or its encoding
            cause = cause.__cause__
        reason = error if cause is error else f"{error}: {str(cause).strip()}"
        raise UserError(
            f"cannot load the split {split} of {path}: {reason}. Without network: run `hf download"
            f" {path} --repo-type dataset --local-dir FOLDER` elsewhere, copy FOLDER to this"
            " machine, and set task.data.path=FOLDER",
            "task.data.path",
        ) from None
    columns = []
    for kind, name in wanted.items():
        found = [name for name, of in rows.features.items() if _kind(of) == kind]
        if name is None and len(found) == 1 and not {*found[0]} & {*";\t"}:  # one column, not more
            name = found[0]
        if name not in rows.features:
            option = {"Image": "image", "ClassLabel": "label", "string": "column"}[kind]
            known = ", ".join(f"{name} ({_kind(of)})" for name, of in rows.features.items())
            raise UserError(f"must name a column of {path}; it has {known}", f"task.data.{option}")
        columns.append(list(rows[name]))
    return columns


def _kind(feature: Any) -> str:
    """Image, ClassLabel and so on; of plain values their type, such as string or int64."""
    if type(feature).__name__ != "Value":
        return type(feature).__name__
    # Texts are large_string from pandas 3 on, and string_view from other programs.
    return "string" if "string" in feature.dtype else feature.dtype
