"""Expands `~` in the paths that users give in configs, arguments and options."""

import os
from pathlib import Path

from decentral.utils.messages import warn


def expand_home(path: str | os.PathLike[str]) -> Path:
    """Return `path` with a leading `~` or `~user` replaced by the home folder.

    Earlier releases wrote into a folder named `~` instead. A path that exists only there is still
    found, with a warning, so that stored runs continue.
    """
    expanded = Path(os.path.expanduser(path))  # `Path.expanduser` raises for an unknown user
    if expanded == Path(path) or os.path.lexists(expanded) or not os.path.lexists(path):
        return expanded
    literal = Path(path).absolute()
    warn("%s does not exist, so %s is used; move it there", expanded, literal)
    return literal
