"""Reads columns of data sets on Hugging Face, with the package `datasets`."""

from collections.abc import Mapping
from typing import Any

from decentral.errors import UserError
from decentral.utils.imports import install_command


def load_columns(
    path: str, subset: str | None, split: str, wanted: Mapping[str, str | None]
) -> list[list[Any]]:
    """Load columns of a Hugging Face data set into memory.

    `subset` is the configuration of the data set, if it has several. `wanted` maps a column type,
    such as ClassLabel, to the column's name, or to None to select the only column of that type. The
    result has the values of each column, in the order of `wanted`.

    Raises:
        UserError: if the package or the data are missing, or a column is missing or ambiguous.
    """
    try:
        import datasets
    except ImportError:
        raise UserError(
            f"data from Hugging Face need a package; {install_command('datasets')}", "task.data"
        ) from None
    try:
        rows: Any = datasets.load_dataset(path, subset, split=split)
    except Exception as error:  # `datasets` raises many exception types
        cause: BaseException = error
        while cause.__cause__ is not None:  # the root cause, such as a bad line or encoding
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
        matches = [name for name, feature in rows.features.items() if _kind(feature) == kind]
        # A name with a semicolon or a tab is a header of several columns that was not split.
        if name is None and len(matches) == 1 and not {*matches[0]} & {*";\t"}:
            name = matches[0]
        if name not in rows.features:
            option = {"Image": "image", "ClassLabel": "label", "string": "column"}[kind]
            known = ", ".join(f"{name} ({_kind(of)})" for name, of in rows.features.items())
            raise UserError(f"must name a column of {path}; it has {known}", f"task.data.{option}")
        columns.append(list(rows[name]))
    return columns


def _kind(feature: Any) -> str:
    """Return a column's type: a class name such as Image, or a dtype such as string or int64."""
    if type(feature).__name__ != "Value":
        return type(feature).__name__
    # Text columns are large_string from pandas 3 on, and string_view from other programs.
    return "string" if "string" in feature.dtype else feature.dtype
