"""What a new process inherits from the user's program, in `run`, `launch` and sweeps.

That is what `multiprocessing` passes to a spawned process, and torch's settings. Any other global
state is lost, because the process imports the user's modules afresh. See tasks/checks/settings.py.
"""

import multiprocessing
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

import torch

from decentral.engines.torch_settings import apply_settings, read_settings
from decentral.utils.imports import preload_torch
from decentral.utils.messages import warn

# Variables that name folders of downloads. They hold no secrets, so workers get them unasked.
CACHE_VARIABLES = ("DECENTRAL_CACHE", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME")


@dataclass(frozen=True)
class Inheritance:
    """The state that a process passes on.

    Send it as an argument of a call. Ray would log the values if they were part of a `runtime_env`.

    Attributes:
        folder: The working directory.
        own_paths: The import paths that come before Python's own, such as the script's folder.
        library_paths: The other import paths.
        arguments: The command line.
        start_method: That of `multiprocessing`, or None if that is Python's default.
        caches: The values of the CACHE_VARIABLES.
        variables: The environment variables that the user has named.
        torch_settings: The result of `read_settings`.
        requires_determinism: Whether a kernel without a deterministic form raises an error.
    """

    folder: str
    own_paths: list[str]
    library_paths: list[str]
    arguments: list[str] = field(repr=False)
    start_method: str | None
    caches: dict[str, str]
    variables: dict[str, str] = field(repr=False)
    torch_settings: dict[str, Any]
    requires_determinism: bool

    @classmethod
    def of_this_process(
        cls, variables: Sequence[str] = (), is_users_loop: bool = False
    ) -> Inheritance:
        """Capture the state, with the named environment `variables`.

        Unless the new process runs the user's own loop, a kernel without a deterministic form only
        causes a warning: the user may have tried the program only on a CPU.
        """
        paths = [os.path.abspath(path) for path in sys.path]
        standard_library = os.path.dirname(os.__file__)
        own_paths = [*takewhile(lambda path: path != standard_library, paths)]
        is_strict = not torch.is_deterministic_algorithms_warn_only_enabled()
        # Any lock, such as that of tqdm, fixes the default as if the program had chosen it.
        start_method = multiprocessing.get_start_method(allow_none=True)
        is_default = start_method == multiprocessing.get_all_start_methods()[0]
        return cls(
            folder=os.getcwd(),
            own_paths=own_paths,
            library_paths=paths[len(own_paths) :],
            arguments=[*sys.argv],
            start_method=None if is_default else start_method,
            caches={name: os.environ[name] for name in CACHE_VARIABLES if name in os.environ},
            variables={name: os.environ[name] for name in variables},
            torch_settings=read_settings(),
            requires_determinism=(
                is_users_loop and is_strict and torch.are_deterministic_algorithms_enabled()
            ),
        )

    def use(self) -> None:
        """Apply the state to this process, as far as its folders exist on this machine."""
        if os.path.isdir(self.folder):
            os.chdir(self.folder)
        # This machine's libraries come before those of the driver, which may be other builds.
        sys.path[:] = dict.fromkeys([*self.own_paths, *sys.path, *self.library_paths])
        sys.argv = [*self.arguments]
        preload_torch()
        default = "fork" if sys.platform == "linux" else None
        multiprocessing.set_start_method(self.start_method or default, force=True)
        os.environ |= self.variables
        apply_settings(self.torch_settings)
        if self.requires_determinism:
            torch.use_deterministic_algorithms(True)
        for name, folder in self.caches.items():
            if os.path.isdir(folder):
                os.environ.setdefault(name, folder)
            elif name not in os.environ:
                warn(
                    "%s is not set for a worker, because its node lacks %s. To set it anyway,"
                    " name it in ray.env, or in --env of launch.",
                    name,
                    folder,
                )
