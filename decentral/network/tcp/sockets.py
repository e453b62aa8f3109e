"""Sockets through which workers find each other: on the address of their node alone."""

import os
import socket
from collections.abc import Callable, Collection
from datetime import timedelta

import psutil
import torch.distributed as dist

GIVE_ADDRESS = "start Ray there with --node-ip-address=ADDRESS; `ip address` lists them"
LOCAL = "127.0.0.1"
CONNECT_S = 5.0  # to connect: a packet that is lost is sent again after 1 and after 3 seconds


def open_store(address: str, timeout: timedelta) -> tuple[dist.TCPStore, int]:
    """A store at which processes meet, on this node's `address` alone, and its port."""
    # Left to itself the store listens on every interface. The socket becomes its own to close.
    listening = listen(address)
    port = listening.getsockname()[1]
    store = dist.TCPStore(
        address,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timeout,
        master_listen_fd=listening.detach(),
    )
    return store, port


def listen(address: str) -> socket.socket:
    """A socket that listens on this node's `address`, at a free port."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, 0), family=family)


def why_unreachable(port: tuple[str, int]) -> str | None:
    """Why this address and port cannot be connected to, or None. Connecting takes packets in both
    directions."""
    try:
        socket.create_connection(port, timeout=CONNECT_S).close()
    except OSError as error:
        return str(error)
    return None


def interface_of(address: str) -> str:
    """The network interface that carries `address`.

    Left to themselves, gloo and NCCL take whatever the host name resolves to, which is often
    the loopback interface: then a group over several hosts cannot connect.
    """
    families = (socket.AF_INET, socket.AF_INET6)
    for interface, addresses in psutil.net_if_addrs().items():
        if any(a.family in families and a.address == address for a in addresses):
            return interface
    host = socket.gethostname()
    raise RuntimeError(f"no network interface of {host} carries {address}; {GIVE_ADDRESS}")


def use_interface_of(address: str, stays_here: Callable[[], bool] = bool) -> None:
    """Let torch's groups connect over the interface that carries `address`.

    gloo listens on the first address of an interface, which may be a public one. So where that is
    another address, it gets the loopback interface if `stays_here` says that all processes of these
    groups are on this node. Whoever has set NCCL_SOCKET_IFNAME keeps it.
    """
    interface, families = interface_of(address), (socket.AF_INET, socket.AF_INET6)
    first = next(a.address for a in psutil.net_if_addrs()[interface] if a.family in families)
    is_elsewhere = first != address and stays_here()
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(LOCAL) if is_elsewhere else interface
    os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")  # else it is taken for a prefix


def unreachable(nodes: Collection[str]) -> list[str]:
    """The addresses in `nodes` at which other nodes cannot reach a node.

    Without a default route, Ray takes what the host name resolves to. This is often 127.0.1.1. On
    one machine alone, 127.0.0.1 is right.
    """
    if set(nodes) <= {"127.0.0.1", "::1"}:
        return []
    return [address for address in nodes if is_loopback(address)]


def is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"
