"""An Azure Blob server on this machine: Azurite, Microsoft's emulator.

`.ci/programs azurite` installs it. By hand: npm install --prefix build/node azurite
"""

import base64
import contextlib
import importlib.util
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

PROGRAMS = Path(__file__).parents[2] / "build" / "node" / "node_modules" / ".bin"
AZURITE = shutil.which("azurite-blob") or shutil.which("azurite-blob", path=PROGRAMS)
ACCOUNT, KEY, CONTAINER = "somebody", base64.b64encode(b"made up" * 4).decode(), "sites"


def why_not() -> str | None:
    """Why no server can be started here, or None."""
    if importlib.util.find_spec("adlfs") is None:
        return "adlfs is not installed"
    if AZURITE is None:
        return "azurite-blob is neither on PATH nor in build/node"
    return "node, which runs Azurite, is not on PATH" if shutil.which("node") is None else None


@contextlib.contextmanager
def server(folder: Path) -> Iterator[dict[str, str]]:
    """Serve an empty container. Yields the environment in which adlfs finds it."""
    where = ["--blobHost", "127.0.0.1", "--blobPort", "0", "--location", str(folder)]
    # The client is often newer than the emulator, which would refuse its version.
    options = ["--disableTelemetry", "--skipApiVersionCheck", "--silent"]
    with subprocess.Popen(
        [AZURITE, *where, *options],
        env=os.environ | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            connection = (
                f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={KEY};"
                f"BlobEndpoint={_address(process)}/{ACCOUNT};"
            )
            _make_container(connection)
            yield {"AZURE_STORAGE_CONNECTION_STRING": connection}
        finally:
            process.kill()


def _address(process: subprocess.Popen[str]) -> str:
    """Wait until the server listens, and return where."""
    for line in process.stdout:
        if found := re.search(r"listens on (\S+)", line):
            return found[1]
    raise RuntimeError(f"Azurite has ended with code {process.wait()} before it listened")


def _make_container(connection: str) -> None:
    from azure.storage.blob import BlobServiceClient

    with BlobServiceClient.from_connection_string(connection) as client:
        client.create_container(CONTAINER)
