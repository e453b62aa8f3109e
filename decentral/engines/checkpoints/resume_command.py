"""Builds the command that resumes a run, for messages to the user."""

from pathlib import Path

from decentral.config.schema import Config
from decentral.config.storing import object_keys, secrets_of
from decentral.utils.quoting import shell_words


def resume_command(directory: Path, config: Config) -> str:
    """Return the shell command that resumes the run with `config` in `directory`.

    If the config has objects that config.yaml cannot restore, return a Python call instead, with
    `...` in place of each object. Secrets are always given as `...`.
    """
    address = config.ray.address if config.engine == "ray" else None
    secrets = dict(secrets_of(config))
    if objects := object_keys(config):
        overrides = [f"{key!r}: ..." for key in dict.fromkeys([*objects, *secrets])]
        if address is not None:
            overrides.append(f"'ray.address': {address!r}")
        return f"decentral.resume({str(directory)!r}, **{{{', '.join(overrides)}}})"
    words = ["decentral", "run", "--resume", str(directory), *(f"{key}=..." for key in secrets)]
    if address is not None:
        words.append(f"ray.address={address}")
    return shell_words(*words)
