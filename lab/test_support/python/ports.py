"""Gives each test loopback ports of its own, by the reservations that `../src/ports.rs` describes."""

from __future__ import annotations

import os
import socket

FIRST_PORT = 12_000
PORTS = 7_900
#: The reservations of this process, which last until it exits.
RESERVATIONS: list[socket.socket] = []


def reserve(port: int) -> bool:
    """Reserves a port, unless it is reserved or in use."""
    reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        reservation.bind(f"\0star-test-port-{port}")
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        reservation.close()
        return False
    RESERVATIONS.append(reservation)
    return True


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive free ports."""
    start = os.getpid() * 53
    for offset in range(PORTS):
        first = FIRST_PORT + (start + offset) % PORTS
        if all(reserve(port) for port in range(first, first + count)):
            return first
    raise RuntimeError(f"there are no {count} consecutive free ports from {FIRST_PORT} on")
