"""Scripted exchanges of packets with a server, whose answers must be the same on Linux and in a guest.

`serve` is the server. `play DEVICE ADDRESS` is a peer with a made-up address, which prints what it gets. Each step
waits for its answer, so a packet that must be ignored is followed by one whose answer tells.
"""

import contextlib
import itertools
import socket
import struct
import sys
import threading
from collections.abc import Callable

SINK, SOURCE, ECHO, CLOSED = 80, 81, 7, 9
FIN, SYN, RST, ACK = 1, 2, 4, 16
ICMP, TCP, UDP = 1, 6, 17
HARDWARE, OWN = bytes.fromhex("020000000077"), socket.inet_aton("10.9.0.77")
# A segment size of 500, window scaling and SACK.
OFFER = bytes.fromhex("020401f4 01030302 01010402")


def serve() -> None:
    def talk(client: socket.socket, port: int) -> None:
        with client, contextlib.suppress(OSError):
            client.sendall(bytes(2500 if port == SOURCE else 0))
            while client.recv(9999):
                pass

    def accept(server: socket.socket) -> None:
        while True:
            threading.Thread(target=talk, args=(server.accept()[0], server.getsockname()[1])).start()

    for port in SINK, SOURCE:
        threading.Thread(target=accept, args=(socket.create_server(("", port)),)).start()
    echo = socket.socket(type=socket.SOCK_DGRAM)
    echo.bind(("", ECHO))
    print("listening", file=sys.stderr, flush=True)
    while True:
        echo.sendto(*echo.recvfrom(65535))


def checksum(data: bytes) -> bytes:
    return (0xFFFF - int.from_bytes(data + bytes(len(data) % 2), "big") % 0xFFFF).to_bytes(2, "big")


class Peer:
    def __init__(self, device: str, address: str) -> None:
        self.server, self.hardware = socket.inet_aton(address), b"\xff" * 6
        self.link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self.link.bind((device, 0))
        self.link.settimeout(60)
        self.arp(1)
        while (frame := self.link.recv(70000))[12:14] != b"\x08\x06" or frame[28:32] != self.server:
            pass
        self.hardware = frame[22:28]

    def arp(self, operation: int) -> None:
        body = struct.pack("!HHBBH", 1, 0x800, 6, 4, operation) + HARDWARE + OWN + self.hardware + self.server
        self.link.send(self.hardware + HARDWARE + b"\x08\x06" + body)

    def send(self, protocol: int, payload: bytes, place: int = 0, options: bytes = b"") -> None:
        length = 20 + len(options)
        fixed = struct.pack("!BBHHHBB", 0x40 + length // 4, 0, length + len(payload), 7, place, 64, protocol)
        rest = OWN + self.server + options
        self.link.send(self.hardware + HARDWARE + b"\x08\x00" + fixed + checksum(fixed + rest) + rest + payload)

    def sealed(self, protocol: int, payload: bytes, at: int) -> bytes:
        pseudo = b"" if protocol == ICMP else OWN + self.server + struct.pack("!HH", protocol, len(payload))
        return payload[:at] + checksum(pseudo + payload) + payload[at + 2 :]

    def receive(self, protocol: int) -> tuple[bytes, bytes]:
        """The header and the payload of the next packet with this protocol."""
        while True:
            frame = self.link.recv(70000)
            if frame[12:14] == b"\x08\x06" and frame[21] == 1 and frame[38:42] == OWN:
                self.arp(2)
            elif frame[12:14] == b"\x08\x00" and frame[23] == protocol and frame[30:34] == OWN:
                return frame[14:34], frame[34 : 14 + int.from_bytes(frame[16:18], "big")]


class Connection:
    """Its own sequence numbers begin at 0, and the server's are shown relative to the first."""

    ports = itertools.count(2000)

    def __init__(self, peer: Peer, to: int) -> None:
        self.peer, self.to, self.port, self.first = peer, to, next(self.ports), 0

    def send(self, flags: int, seq: int, length: int = 0, ack: int = 1, options: bytes = b"", damage: int = 0) -> None:
        numbers = seq % 2**32, (self.first + ack) % 2**32, (20 + len(options)) << 2, flags
        header = struct.pack("!HHIIBBHI", self.port, self.to, *numbers, 60000, 0) + options
        self.peer.send(TCP, self.peer.sealed(TCP, header + bytes(length), 16)[: len(header)] + bytes([damage] * length))

    def expect(self, what: str, wanted: Callable[[int, int, int], bool] = lambda flags, *_: not flags & SYN) -> None:
        """Prints the next segment whose flags, position and length are wanted. Others are repeated or optional."""
        while True:
            _, segment = self.peer.receive(TCP)
            port, seq, ack, offset, flags = struct.unpack("!2xHIIBB", segment[:14])
            if port != self.port:
                continue
            self.first = seq if flags & SYN else self.first
            seq, options = (seq - self.first) % 2**32, segment[20 : offset >> 2]
            if wanted(flags, seq, len(segment) - (offset >> 2)):
                break
        shown = []
        while options[:1] > b"\0":
            kind, length = options[0], 1 if options[0] == 1 else options[1]
            words = struct.unpack(f"!{length // 4}I", options[2:length]) if kind == 5 else ""
            shown += [f"{kind}{words}"] if kind > 1 else []
            options = options[length:]
        names = [name for name, bit in (("SYN", SYN), ("FIN", FIN), ("RST", RST), ("ACK", ACK)) if flags & bit]
        position = "" if what == "data" else f" at {seq}"
        print(f"{what}: {'+'.join(names)}{position} for {ack}, options {sorted(shown)}")

    def open(self, options: bytes = OFFER) -> "Connection":
        self.send(SYN, 0, options=options)
        self.expect("open", lambda *_: True)
        self.send(ACK, 1)
        return self


def streams(peer: Peer) -> None:
    for what, to, flags in ("closed port", CLOSED, SYN), ("no connection", SINK, ACK), ("FIN alone", CLOSED, FIN):
        stray = Connection(peer, to)
        stray.send(flags, 5)
        stray.expect(what)
    for options in b"", bytes.fromhex("01010402 0101080a 00000001 00000000"):
        Connection(peer, SINK).open(options).send(RST, 1)

    one = Connection(peer, SINK).open()
    one.send(ACK, 1, 50, damage=1)
    for what, seq in ("in order", 1), ("gap", 201), ("second gap", 401), ("filled", 101), ("twice", 1), ("all", 301):
        one.send(ACK, seq, 100)
        one.expect(what)
    one.send(ACK | FIN, 501)
    one.expect("end", lambda flags, *_: bool(flags & FIN))
    one.send(ACK, 502, ack=2)

    for what, flags, seq, ack in (
        ("keep-alive", ACK, 0, 1),
        ("inexact reset", RST, 9, 1),
        ("second SYN", SYN, 77, 1),
        ("beyond the window", ACK, 1 << 30, 1),
    ):
        one = Connection(peer, SINK).open()
        one.send(flags, seq, ack=ack)
        one.expect(what)
        one.send(RST, 1)
        one.send(ACK, 1, 10)
        one.expect("after a reset")

    one = Connection(peer, SOURCE).open()
    one.expect("data", lambda _, seq, length: seq + length == 2501)
    one.send(ACK, 1, options=struct.pack("!4BII", 1, 1, 5, 10, (one.first + 501) % 2**32, (one.first + 2501) % 2**32))
    one.expect("repeated", lambda _, seq, length: seq == 1 and length == 500)
    one.send(RST, 1)


def datagrams(peer: Peer) -> None:
    def udp(to: int, data: bytes) -> bytes:
        return peer.sealed(UDP, struct.pack("!HHHH", 2000, to, 8 + len(data), 0) + data, 6)

    ping = peer.sealed(ICMP, b"\x08\0\0\0\0\x01\0\x02ping", 2)
    closed = udp(CLOSED, b"?")
    for what, protocol, payload in ("ping", ICMP, ping), ("closed port", UDP, closed), ("protocol", 253, ping):
        peer.send(protocol, payload)
        _, answer = peer.receive(ICMP)
        print(f"{what}: type {answer[0]} code {answer[1]}, ends with {answer[-8:].hex() if answer[0] == 0 else '-'}")
    peer.send(UDP, udp(ECHO, b"damaged")[:-1] + b"!")
    peer.send(UDP, udp(ECHO, b"with options"), options=b"\x01\x01\x01\0")
    print("echo:", peer.receive(UDP)[1][8:])
    large = udp(ECHO, bytes(range(250)) * 12)
    for start in 2000, 0, 1000:
        peer.send(UDP, large[start : start + 1000 if start < 2000 else None], start // 8 | (start < 2000) << 13)
    parts = [peer.receive(UDP) for _ in range(3)]
    print("fragments:", [(header[6:8].hex(), len(part)) for header, part in parts])
    print("the same data:", b"".join(part for _, part in parts)[8:] == large[8:])


if sys.argv[1] == "serve":
    serve()
else:
    player = Peer(sys.argv[2], sys.argv[3])
    streams(player)
    datagrams(player)
