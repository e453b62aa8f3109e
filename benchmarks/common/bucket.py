"""An S3 server on the first of the emulated hosts, for benchmarks that need a bucket."""

import os
import tempfile
from multiprocessing.connection import Connection
from pathlib import Path

from tests.helpers import distance, s3
from tests.helpers.processes import new_context

URL = "s3://sites/run"
ADDRESS = "10.77.0.1"  # of the first host


class Server:
    """Runs the server in a process on `host`, with its files below `folder`.

    The server ends with its host, or when this object is deleted.

    Attributes:
        environment: The environment variables with which s3fs finds the server.
    """

    def __init__(self, host: str, folder: str):
        context = new_context()
        self._pipe, theirs = context.Pipe()
        context.Process(target=_serve, args=(host, folder, theirs)).start()
        theirs.close()
        self.environment: dict[str, str] = self._pipe.recv()


def _serve(host: str, parent: str, pipe: Connection) -> None:
    """Send the server's environment variables, and serve until `pipe` is closed."""
    os.environ["TMPDIR"] = parent
    distance.enter(host)
    with tempfile.TemporaryDirectory() as folder, s3.server(Path(folder), ADDRESS) as environment:
        pipe.send(environment)
        pipe.recv()
