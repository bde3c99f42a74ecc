"""Finds the network address at which other machines reach this one.

Gloo would use the address of the host name, which is often a loopback address or not the one inside a VPN.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
STORE_HOST_KEY = "lightning_fed/address of the store"
GET_INTERFACE_ADDRESS = 0x8915  # SIOCGIFADDR of Linux


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches an address, so that all ranks must be on it."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def route_to(host: str) -> tuple[str, str]:
    """This machine's address on the route to a host, and the host's address. No packet is sent."""
    family, _, _, _, address = min(socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM))  # IPv4 first
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(address)
        return probe.getsockname()[0], str(address[0])


def own_address(store_host: str, store: Any) -> str:
    """The address at which this rank should listen; a loopback address while no other machine is known.

    A rank on another machine than the store tells there which address it has reached, and ranks on the store's machine
    use that one. It must be an address of their own, so a wrong entry cannot redirect them.

    Args:
        store_host: the host of the store, as this rank names it.
        store: a client of that store, without a prefix.
    """
    mine, theirs = route_to(store_host)
    if not is_loopback(theirs):
        store.set(STORE_HOST_KEY, theirs)
        return mine
    if store.check([STORE_HOST_KEY]):
        with suppress(OSError, UnicodeDecodeError):
            published = store.get(STORE_HOST_KEY).decode()
            family = socket.AF_INET6 if ":" in published else socket.AF_INET
            socket.inet_pton(family, published)
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((published, 0))
            return str(published)
    return mine


def interface_with(address: str) -> str | None:
    """The network interface that has an IPv4 address; None if it cannot be found."""
    if sys.platform == "linux":
        import fcntl

        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            for _, name in socket.if_nameindex():
                with suppress(OSError):
                    answer = fcntl.ioctl(probe, GET_INTERFACE_ADDRESS, struct.pack("256s", name.encode()))
                    if socket.inet_ntoa(answer[20:24]) == address:
                        return name
    return None


@contextmanager
def gloo_listening_at(address: str | None) -> Iterator[None]:
    """Inside, new gloo groups use the interface of an address, unless the user has chosen one."""
    interface = interface_with(address) if address and INTERFACE_VARIABLE not in os.environ else None
    if interface is not None:
        os.environ[INTERFACE_VARIABLE] = interface
    try:
        yield
    finally:
        if interface is not None:
            del os.environ[INTERFACE_VARIABLE]
