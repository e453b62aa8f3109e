"""Identifies the machine on which this process runs."""

import os
import socket

# Variables that hold the node rank, as set by torchrun, by Lightning or Ray Train, and by SLURM.
NODE_RANKS = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")


def machine_name() -> str:
    """Return a name that only the processes of this machine have.

    The host name is not enough, because containers on different machines may have the same one.
    """
    node_rank = next((os.environ[name] for name in NODE_RANKS if name in os.environ), "")
    return f"{socket.gethostname()}/{node_rank}"
