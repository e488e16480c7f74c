"""Prints what /sys says of the loopback interface, and how some traffic changes the counters in /proc/net.

It needs a network of its own, and prints the same on Linux and in a guest.
"""

import contextlib
import os
import socket
import struct
from pathlib import Path

ATTRIBUTES = "addr_len address broadcast carrier dormant duplex flags ifindex iflink mtu operstate speed tx_queue_len type"
# Counters that later releases of Linux have added or dropped.
UNSTABLE = ("OutTransmits", "RateLimit", "MemErrors", "UdpLite")
# These depend on when acknowledgements are sent.
INEXACT = ("IpInReceives", "IpInDelivers", "IpOutRequests", "TcpInSegs", "TcpOutSegs")


def show_counters(inexact: tuple[str, ...] = ()) -> None:
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    for names, values in zip(lines[::2], lines[1::2], strict=True):
        for name, value in zip(names[1:], values[1:], strict=True):
            name = names[0].rstrip(":") + name
            # A namespace inherits the first from its host, and the second depends on the host's load.
            if name in ("IpForwarding", "TcpRetransSegs"):
                print(name)
            elif not any(part in name for part in UNSTABLE):
                print(name, int(value) >= 6 if name in inexact else value)


def show_attributes(names: str) -> None:
    for name in names.split():
        try:
            print(name, Path("/sys/class/net/lo", name).read_text().split())
        except OSError as error:
            print(name, error.strerror)


def exchange_datagrams() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind(("127.0.0.1", 7000))
            client.connect(("127.0.0.1", 7000))
            client.send(b"read")
            server.recv(9)
        client.send(b"refused")
        with contextlib.suppress(ConnectionRefusedError):
            client.recv(9)


print(os.readlink("/sys/class/net/lo"), sorted(os.listdir("/sys/class/net/lo/statistics")))
exchange_datagrams()
show_attributes(f"{ATTRIBUTES} uevent statistics/rx_packets statistics/tx_packets")
show_counters()

with contextlib.suppress(ConnectionRefusedError):
    socket.create_connection(("127.0.0.1", 7000))
listener = socket.create_server(("127.0.0.1", 7000))
kept, reset = ((socket.create_connection(("127.0.0.1", 7000)), listener.accept()[0]) for _ in range(2))
reset[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
reset[0].close()
with contextlib.suppress(ConnectionResetError):
    reset[1].recv(9)
show_counters(INEXACT)
