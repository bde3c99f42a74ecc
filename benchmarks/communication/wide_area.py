"""An emulated wide-area network: network namespaces whose only interface leads to a delay line. Needs root on Linux.

Host 0 is at the center and has no limits. Every other host has a link to it with a rate, a delay and a drop-tail queue
in each direction. The delay line is a process, because not every kernel has netem.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import itertools
import multiprocessing
import os
import select
import socket
import struct
import subprocess
import time
from contextlib import suppress

CLONE_NEWNET, TUNSETIFF, TUN_WITHOUT_HEADER = 0x40000000, 0x400454CA, 0x1001
INTERFACE = "wan"
QUEUE_SECONDS = 0.1
TICK_SECONDS = 0.001
UP, DOWN, ARRIVED = range(3)

libc = ctypes.CDLL(None, use_errno=True)


def address_of(host: int) -> str:
    return f"10.78.0.{host + 1}"


def sent_bytes() -> int:
    """What has left this namespace, with headers and retransmissions."""
    with open("/proc/thread-self/net/dev") as lines:
        return next(int(line.split(":")[1].split()[8]) for line in lines if f"{INTERFACE}:" in line)


class WideArea:
    """Creates the hosts, and moves this process to host 0 for good. They disappear with its descendants."""

    def __init__(self, hosts: int, bits_per_second: float, round_trip_seconds: float, mtu: int) -> None:
        self.rate, self.delay = bits_per_second / 8, round_trip_seconds / 2
        self.namespaces: list[int] = []
        self.devices: list[int] = []
        for host in range(hosts):
            if libc.unshare(CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "Cannot create a network namespace. Run this as root.")
            self.namespaces.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY))
            self.devices.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            fcntl.ioctl(self.devices[-1], TUNSETIFF, struct.pack("16sH22x", INTERFACE.encode(), TUN_WITHOUT_HEADER))
            script = f"link set lo up\naddress add {address_of(host)}/24 dev {INTERFACE}\n"
            script += f"link set {INTERFACE} mtu {mtu} txqueuelen 10000 up\n"
            subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)
        self.enter(0)
        multiprocessing.get_context("fork").Process(target=self._forward, args=[os.getpid()], daemon=True).start()

    def enter(self, host: int) -> None:
        """Move the calling thread, and all that it starts, to a host."""
        if libc.setns(self.namespaces[host], CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "Cannot enter a network namespace.")

    def _forward(self, parent: int) -> None:
        hosts = {socket.inet_aton(address_of(host)): host for host in range(len(self.devices))}
        busy_until = [[0.0, 0.0] for _ in hosts]
        events: list[tuple[float, int, int, int, bytes]] = []
        order = itertools.count()

        def cross(host: int, direction: int, now: float, receiver: int, packet: bytes) -> None:
            if host:
                if (start := max(now, busy_until[host][direction])) > now + QUEUE_SECONDS:
                    return
                busy_until[host][direction] = start + len(packet) / self.rate
                now = busy_until[host][direction] + self.delay
            heapq.heappush(events, (now, next(order), direction + 1, receiver, packet))

        while os.getppid() == parent:
            time.sleep(TICK_SECONDS)
            for device in select.select(self.devices, [], [], 0 if events else 1)[0]:
                with suppress(BlockingIOError):
                    while packet := os.read(device, 2**16):
                        if (receiver := hosts.get(packet[16:20])) is not None:
                            cross(self.devices.index(device), UP, time.monotonic(), receiver, packet)
            while events and events[0][0] <= time.monotonic():
                due, _, stage, receiver, packet = heapq.heappop(events)
                if stage == ARRIVED:
                    os.write(self.devices[receiver], packet)
                else:
                    cross(receiver, DOWN, due, receiver, packet)
