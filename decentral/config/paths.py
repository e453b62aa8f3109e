"""Expands `~` and variables in the paths that users give in configs, arguments and options."""

import os
import re
from pathlib import Path

from decentral.errors import UserError
from decentral.utils.messages import warn

VARIABLE = re.compile(r"\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}")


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


def expand_variables(path: str, key: str) -> str:
    """Return `path` with the environment variables `$NAME` and `${NAME}` replaced.

    Earlier releases took these names literally. If that folder exists, it is still used, with a
    warning. A URL is not expanded, because a request would send the values to its host.

    Raises:
        UserError: For the config key `key`, if a variable is unset or empty.
    """
    written = path.removeprefix(os.path.join(os.getcwd(), ""))  # its name may contain a $
    if not VARIABLE.search(written):
        return path
    if "://" in path:
        warn(f"{key}: variables in a URL are not expanded, so {path} is used as it is")
        return path
    literal = expand_home(path).absolute()
    if os.path.lexists(literal):
        warn(f"{key}: the folder {literal} exists, so it is used; move it to expand the variables")
        return str(literal)

    def value_of(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if not os.environ.get(name):
            raise UserError(
                f"the environment variable {name} in {path!r} is not set; export it, or write the"
                " full path",
                key,
            )
        return os.environ[name]

    return VARIABLE.sub(value_of, written)
