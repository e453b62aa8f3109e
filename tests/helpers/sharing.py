"""One Ray cluster that tests share, because its start takes seconds.

It starts with the first test that needs it. Tests that start their own cluster run after it ended.
"""

import os
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

CPUS = 10  # logical ones: enough for the workers of any test


class SharedCluster:
    def __init__(self) -> None:
        self._own = ExitStack()

    def up(self) -> SharedCluster:
        import ray  # here, because most tests do not need it

        from decentral.engines.cluster.processes.fork_server import fork_server
        from decentral.engines.cluster.processes.local_head import private_folder, start_cluster

        if not ray.is_initialized():
            folder = self._own.enter_context(private_folder())
            root = str(Path(__file__).parents[2])
            path = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
            with mock.patch.dict(os.environ, PYTHONPATH=path):
                address = self._own.enter_context(fork_server(folder, "tests.helpers.preloaded"))
            start_cluster(CPUS, folder, address)
        return self

    def down(self) -> None:
        import ray

        from decentral.engines.cluster.processes.local_head import stop_cluster

        if ray.is_initialized():
            stop_cluster()
        self._own.close()
