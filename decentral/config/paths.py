"""Expands `~` and variables in the paths that users give in configs, arguments and options."""

import os
import re
from pathlib import Path

from decentral.errors import UserError
from decentral.utils.messages import warn

VARIABLE = re.compile(r"\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}")


def expand_home(path: str | os.PathLike[str]) -> Path:
    """Return `path` with a leading `~` or `~user` replaced by the home folder."""
    return Path(os.path.expanduser(path))  # `Path.expanduser` raises for an unknown user


def expand_variables(path: str, key: str) -> str:
    """Return `path` with the environment variables `$NAME` and `${NAME}` replaced.

    A URL is not expanded, because a request would send the values to its host.

    Raises:
        UserError: For the config key `key`, if a variable is unset or empty.
    """
    written = path.removeprefix(os.path.join(os.getcwd(), ""))  # its name may contain a $
    if not VARIABLE.search(written):
        return path
    if "://" in path:
        warn(f"{key}: variables in a URL are not expanded, so {path} is used as it is")
        return path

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
