"""The servers of the tests of published ports, and a client that they control."""

import os
import socket
import struct
import subprocess
import threading
from collections.abc import Callable


def echo(client: socket.socket) -> None:
    """Repeats the client's stream, and appends its address."""
    while data := client.recv(1 << 16):
        client.sendall(data)
    client.sendall(client.getpeername()[0].encode())


def reset(client: socket.socket) -> None:
    client.recv(1)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def call(host: str, port: int, kind: int = socket.SOCK_STREAM) -> str:
    """Greets a server, and returns its answer."""
    with socket.socket(socket.AF_INET, kind) as server:
        server.connect((host, port))
        server.send(b"hello")
        return server.recv(100).decode()


def run(*commands: str) -> str:
    """Runs programs side by side, and returns their output on one line."""
    lines = [f"/usr/bin/{command}".split() for command in commands]
    programs = [subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) for line in lines]
    return " ".join(word for program in programs for word in program.communicate()[0].split())


def tell(host: str, port: int) -> None:
    """Sends a client of `mirror` its own address."""
    mirror.sendto(f"{host.removeprefix('::ffff:')} {port}".encode(), (host, port))


def reflect() -> None:
    while True:
        tell(*mirror.recvfrom(1 << 16)[1][:2])


def obey(client: socket.socket) -> None:
    """Answers each line with its value, or with the class of its error."""
    for line in client.makefile():
        try:
            answer = eval(line, {"call": call, "client": client, "os": os, "run": run, "socket": socket, "tell": tell})
        except OSError as error:
            answer = type(error).__name__
        client.sendall(f"{answer}\n".encode())


def serve(listener: socket.socket, handle: Callable[[socket.socket], None]) -> None:
    def handle_and_close(client: socket.socket) -> None:
        with client:
            handle(client)

    while True:
        threading.Thread(target=handle_and_close, args=[listener.accept()[0]]).start()


mirror = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
mirror.bind(("::", 6))
threading.Thread(target=reflect).start()
for number, handler in [(7, echo), (8, reset), (9, obey)]:
    threading.Thread(target=serve, args=[socket.create_server(("", number)), handler]).start()
datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
datagrams.bind(("", 7))
print("listening", flush=True)
while True:
    datagrams.sendto(*datagrams.recvfrom(1 << 16))
