"""Both ends of `lockstep bench cluster-files`: a server that writes and serves files, and a client that times it.

Arguments: serve PORT DIRECTORY | HOST PORT REQUEST
"""

import os
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

LARGE_BYTES = 1 << 30
PIECE_BYTES = 1 << 20
SMALL_FILES = 20_000
SMALL_BYTES = 4000
DONE = b"."


def pieces() -> Iterator[bytes]:
    """A large file. Random bytes, so that nothing can compress or skip them."""
    piece = os.urandom(PIECE_BYTES)
    return (piece for _ in range(LARGE_BYTES // PIECE_BYTES))


def received(connection: socket.socket) -> Iterator[memoryview]:
    """The large file that the other end sends."""
    buffer, left = memoryview(bytearray(PIECE_BYTES)), LARGE_BYTES
    while left:
        length = connection.recv_into(buffer[:left])
        if not length:
            raise ConnectionError("the file is cut off")
        left -= length
        yield buffer[:length]


def store(contents: Iterator[bytes | memoryview]) -> None:
    with open("large", "wb") as file:
        file.writelines(contents)
        file.flush()
        os.fsync(file.fileno())


def write_small(_: socket.socket) -> None:
    contents = os.urandom(SMALL_BYTES)
    for number in range(SMALL_FILES):
        if number % 1000 == 0:
            os.makedirs(f"small/{number // 1000}")
        with open(f"small/{number // 1000}/{number}", "wb", buffering=0) as file:
            file.write(contents)
    os.sync()


def forget(_: socket.socket) -> None:
    """Takes the large file out of the page cache."""
    with open("large", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def download(connection: socket.socket) -> None:
    with open("large", "rb") as file:
        connection.sendfile(file)


def clear(_: socket.socket) -> None:
    Path("large").unlink(missing_ok=True)
    shutil.rmtree("small", ignore_errors=True)
    os.sync()


REQUESTS: dict[str, Callable[[socket.socket], None]] = {
    "write": lambda _: store(pieces()),
    "small": write_small,
    "upload": lambda connection: store(received(connection)),
    "forget": forget,
    "download": download,
    "clear": clear,
}
REQUEST_BYTES = 8


def serve(port: int, directory: str) -> None:
    os.makedirs(directory, exist_ok=True)
    os.chdir(directory)
    server = socket.create_server(("", port))
    while True:
        with server.accept()[0] as connection:
            REQUESTS[connection.recv(REQUEST_BYTES, socket.MSG_WAITALL).decode().strip()](connection)
            connection.sendall(DONE)


def ask(host: str, port: int, request: str) -> float:
    """The seconds until the server has said that it is done."""
    with socket.create_connection((host, port)) as connection:
        began = time.monotonic()
        connection.sendall(request.ljust(REQUEST_BYTES).encode())
        if request == "upload":
            for piece in pieces():
                connection.sendall(piece)
        if request == "download":
            for _ in received(connection):
                pass
        if connection.recv(1) != DONE:
            sys.exit("the server has failed")
        return time.monotonic() - began


if sys.argv[1] == "serve":
    serve(int(sys.argv[2]), sys.argv[3])
print(ask(sys.argv[1], int(sys.argv[2]), sys.argv[3]))
