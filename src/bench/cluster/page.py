"""Both ends of `lockstep bench cluster-page`: a web server whose page asks PostgreSQL 50 times, and its clients.

Arguments: serve PORT DATABASE_HOST DATABASE_PORT | load HOST PORT CLIENTS SECONDS
"""

import http.client
import http.server
import socket
import socketserver
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor

QUERIES = 50


class Database:
    """A connection to PostgreSQL, which trusts its clients."""

    def __init__(self, host: str, port: int) -> None:
        self.connection = socket.create_connection((host, port))
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.answers = self.connection.makefile("rb")
        self.exchange(b"", b"\0\3\0\0user\0postgres\0\0")

    def exchange(self, kind: bytes, message: bytes) -> list[bytes]:
        """Sends a message, and returns the rows of its answer, which have one column."""
        self.connection.sendall(kind + struct.pack("!I", 4 + len(message)) + message)
        rows = []
        while kind != b"Z":
            kind, length = struct.unpack("!cI", self.answers.read(5))
            body = self.answers.read(length - 4)
            if kind == b"E":
                raise ConnectionError(body)
            if kind == b"D":
                rows.append(body[6:])
        return rows


class Page(http.server.BaseHTTPRequestHandler):
    """Like a worker of PHP, a process serves one client, and keeps its connection to the database."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def setup(self) -> None:
        super().setup()
        self.database = Database(sys.argv[3], int(sys.argv[4]))

    def do_GET(self) -> None:
        query = b"select proname from pg_proc where oid >= %d order by oid limit 1\0"
        body = b"\n".join(self.database.exchange(b"Q", query % (40 * index))[0] for index in range(QUERIES))
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


def load(host: str, port: int, seconds: float) -> tuple[int, float]:
    """How many pages one client gets, and how many in a second after the first one."""
    connection = http.client.HTTPConnection(host, port)
    times: list[float] = []
    while len(times) < 2 or times[-1] < times[0] + seconds:
        connection.request("GET", "/")
        if len(connection.getresponse().read().split()) != QUERIES:
            sys.exit("a wrong page")
        times.append(time.monotonic())
    return len(times), (len(times) - 1) / (times[-1] - times[0])


def main() -> None:
    if sys.argv[1] == "serve":
        socketserver.ForkingTCPServer(("", int(sys.argv[2])), Page).serve_forever()
    host, port, clients, seconds = sys.argv[2:]
    with ThreadPoolExecutor(int(clients)) as pool:
        results = pool.map(lambda _: load(host, int(port), float(seconds)), range(int(clients)))
        print([sum(column) for column in zip(*results)])


main()
