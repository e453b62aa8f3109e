"""Ray runs this script for each worker of a local cluster, instead of its own setup_worker.py.

    python worker_script.py default_worker.py OPTION... --serialized-runtime-env-context={...}

The script asks the fork server for a process that runs default_worker.py with these options, and
with this process's environment, working directory, open files and process group. If the fork server
does not answer, setup_worker.py starts the worker, which takes seconds longer.
"""

import json
import os
import signal
import socket
import sys

ADDRESS = "DECENTRAL_FORK_SERVER"  # environment variable with the fork server's address
TIMEOUT_S = 45.0  # Ray gives a worker 60 s to start


def main() -> None:
    """Start the worker through the fork server, or fall back to Ray's setup_worker.py."""
    given = sys.argv[1:]
    context = {}
    arguments = []  # of the worker
    for argument in given:
        name, _, value = argument.partition("=")
        if name == "--serialized-runtime-env-context":
            context = json.loads(value)
        elif name != "--language" and (arguments or name[0] != "-"):  # options of Python come first
            arguments.append(argument)
    environment = os.environ | context.get("env_vars", {})
    address = environment.pop(ADDRESS, None)
    # Only Ray can start a worker with a command prefix, which may launch a container.
    if context.get("command_prefix"):
        address = None
    if address is None or not fork(address, arguments, environment):
        ray_setup = os.path.join(os.path.dirname(arguments[0]), "setup_worker.py")
        os.execv(sys.executable, [sys.executable, ray_setup, *given])


def fork(address: str, arguments: list[str], environment: dict[str, str]) -> bool:
    """Ask the fork server at `address` to start a worker. Return whether it did."""
    with open("/proc/self/oom_score_adj") as file:
        oom_score = file.read()
    request = {
        "arguments": arguments,
        "environment": environment,
        "folder": os.getcwd(),
        "group": os.getpgid(0),
        "niceness": os.nice(0),
        "oom_score": oom_score,
        "blocked": [int(number) for number in signal.pthread_sigmask(signal.SIG_BLOCK, [])],
    }
    message = json.dumps(request).encode() + b"\n"
    try:
        with socket.socket(socket.AF_UNIX) as server:
            server.settimeout(TIMEOUT_S)
            server.connect(address)
            sent = socket.send_fds(server, [message], [0, 1, 2])
            server.sendall(message[sent:])
            if not server.recv(1):
                return False
            server.sendall(b"1")  # the new process exits without this acknowledgement
            return True
    except OSError:
        return False


if __name__ == "__main__":
    main()
