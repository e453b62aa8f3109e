"""Sockets through which workers find each other. They listen only on their node's address."""

import os
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import timedelta

import psutil
import torch.distributed as dist

GIVE_ADDRESS = "start Ray there with --node-ip-address=ADDRESS; `ip address` lists them"
LOCAL = "127.0.0.1"
IP_FAMILIES = (socket.AF_INET, socket.AF_INET6)
CONNECT_S = 5.0  # timeout for connecting; a lost packet is sent again after 1 and after 3 seconds
# Connections that may wait to be accepted. All workers may connect at once, and the default is 128.
BACKLOG = 4096


def open_store(address: str, timeout: timedelta) -> tuple[dist.TCPStore, int]:
    """Start a TCP store that listens only on `address`, and return the store and its port."""
    # By default the store listens on every interface. It takes ownership of this socket.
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
    """Return a socket that listens on a free port of the local `address`."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, 0), family=family, backlog=BACKLOG)


def discard_pending(listening: socket.socket) -> None:
    """Accept and close all connections that wait at the socket `listening`, without blocking."""
    listening.setblocking(False)
    with suppress(OSError):  # raised when no more connections are pending
        while True:
            listening.accept()[0].close()


def why_unreachable(port: tuple[str, int]) -> str | None:
    """Try to connect to an (address, port) pair, and return the error text, or None on success.

    Success shows that packets pass in both directions.
    """
    try:
        socket.create_connection(port, timeout=CONNECT_S).close()
    except OSError as error:
        return str(error)
    return None


def interface_of(address: str) -> str:
    """Return the name of the network interface that has `address`.

    By default, gloo and NCCL use the address that the host name resolves to. That is often the
    loopback interface, on which a group over several hosts cannot connect.
    """
    for interface, addresses in psutil.net_if_addrs().items():
        if any(a.family in IP_FAMILIES and a.address == address for a in addresses):
            return interface
    host = socket.gethostname()
    raise RuntimeError(f"no network interface of {host} carries {address}; {GIVE_ADDRESS}")


def use_interface_of(address: str, all_local: Callable[[], bool] = bool) -> None:
    """Configure gloo and NCCL to use the network interface that has `address`.

    An existing NCCL_SOCKET_IFNAME is kept.

    Args:
        address: An IP address of this node.
        all_local: Returns whether all processes are on this node. If so, and if `address` is not
            the first address of its interface, gloo uses the loopback interface instead.
    """
    interface = interface_of(address)
    first = next(a.address for a in psutil.net_if_addrs()[interface] if a.family in IP_FAMILIES)
    # gloo listens on the first address of an interface, which may be public.
    is_elsewhere = first != address and all_local()
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(LOCAL) if is_elsewhere else interface
    os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")  # "=" asks for an exact match


def unreachable(nodes: Collection[str]) -> list[str]:
    """Return the loopback addresses among `nodes`, which other nodes cannot reach.

    Without a default route, Ray uses the address that the host name resolves to, often 127.0.1.1.
    If all nodes have 127.0.0.1 or ::1, they are on one machine, and the result is empty.
    """
    if set(nodes) <= {"127.0.0.1", "::1"}:
        return []
    return [address for address in nodes if is_loopback(address)]


def is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"
