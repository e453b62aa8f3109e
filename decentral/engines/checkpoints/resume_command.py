"""Builds the command that resumes a run, for messages to the user."""

import shlex
from pathlib import Path

from decentral.config.schema import Config
from decentral.config.storing import object_keys


def resume_command(directory: Path, config: Config) -> str:
    """Return the shell command that resumes the run with `config` in `directory`.

    If the config has objects that config.yaml cannot restore, return a Python call instead, with
    `...` in place of each object.
    """
    address = config.ray.address if config.engine == "ray" else None
    overrides = [f"{key!r}: ..." for key in object_keys(config)]
    if overrides:
        if address is not None:
            overrides.append(f"'ray.address': {address!r}")
        return f"decentral.resume({str(directory)!r}, **{{{', '.join(overrides)}}})"
    words = ["decentral", "run", "--resume", str(directory)]
    if address is not None:
        words.append(f"ray.address={address}")
    return shlex.join(words)


def launch_command(directory: Path) -> str:
    """Return the shell command that resumes the launched run in `directory`."""
    return shlex.join(["decentral", "launch", "--resume", str(directory)])
