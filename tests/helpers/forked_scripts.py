"""Runs a script on several ranks as torchrun does, without importing the libraries each time.

Importing torch and transformers takes ten seconds per process. So one process imports them, and the
ranks of every script are forked from it. Where that is impossible, torchrun itself runs the script.
"""

import contextlib
import multiprocessing
import os
import runpy
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from multiprocessing.connection import wait
from multiprocessing.context import ForkServerContext
from pathlib import Path

import torch

from decentral.network.tcp.sockets import LOCAL, open_store
from tests.helpers.processes import PATIENCE_S, new_context, torchrun_environment
from tests.helpers.runs import TORCHRUN, python

IMPORTS = [
    "from transformers import LlamaForCausalLM, Trainer",
    "import peft",
    "from trl import SFTTrainer",
]


@contextlib.contextmanager
def launcher() -> Iterator[Callable[..., str]]:
    """Yield `torchrun(folder, processes, script, *arguments)`, which returns the printed text."""
    context = new_context()
    with ProcessPoolExecutor(1, context, initializer=_import_libraries) as pool:

        def torchrun(folder, processes, *words):
            if not isinstance(context, ForkServerContext):
                return python(*TORCHRUN, "--nproc_per_node", processes, *words, cwd=folder)
            _store, port = open_store(LOCAL, timedelta(seconds=PATIENCE_S))
            return pool.submit(_launch, folder, processes, port, [*map(str, words)]).result()

        yield torchrun


def _import_libraries():
    for statement in IMPORTS:
        with contextlib.suppress(ImportError):  # the tests that need the library are skipped
            exec(statement, {})


def _launch(folder, processes, port, argv):
    fork = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as logs:
        out, err = Path(logs, "out"), Path(logs, "err")
        ranks = [
            fork.Process(target=_run, args=(rank, processes, port, folder, argv, out, err))
            for rank in range(processes)
        ]
        for rank in ranks:
            rank.start()
        # After one rank has failed, the others would wait for it.
        while not any(rank.exitcode for rank in ranks):
            running = [rank.sentinel for rank in ranks if rank.is_alive()]
            if not running or not wait(running, PATIENCE_S):
                break
        for rank in ranks:
            rank.kill()
            rank.join()
        assert not any(rank.exitcode for rank in ranks), err.read_text()
        return out.read_text()


def _run(rank, processes, port, folder, argv, out, err):
    os.environ.update(torchrun_environment(rank, processes, per_machine=processes))
    os.environ.update(MASTER_PORT=str(port), TORCHELASTIC_USE_AGENT_STORE="True")
    torch.set_num_threads(1)
    for stream, path in (sys.stdout, out), (sys.stderr, err):
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream.fileno())
    os.chdir(folder)
    sys.argv = argv
    sys.path.insert(0, str(Path(argv[0]).parent))
    runpy.run_path(argv[0], run_name="__main__")
