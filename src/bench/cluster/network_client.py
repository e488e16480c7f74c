"""The client of `lockstep bench cluster-network`: asks Redis again and again, and prints one figure.

Arguments: HOST PORT trip|bulk|pause SECONDS
"""

import socket
import sys
import time

BULK_BYTES = 1 << 20


def main() -> None:
    host, port, task, seconds = sys.argv[1:]
    connection = socket.create_connection((host, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    answers = connection.makefile("rb")
    # ECHO sends the bytes both ways, and stores nothing.
    value = b"x" * (BULK_BYTES if task == "bulk" else 1)
    answer = b"$%d\r\n%s\r\n" % (len(value), value)
    print("connected", flush=True)
    waits: list[float] = []
    end = time.monotonic() + float(seconds)
    while (asked := time.monotonic()) < end:
        connection.sendall(b"*2\r\n$4\r\nECHO\r\n" + answer)
        if answers.read(len(answer)) != answer:
            sys.exit("a wrong answer")
        waits.append(time.monotonic() - asked)
    waits.sort()
    megabytes = 2 * len(value) * len(waits) / 1e6
    print({"trip": waits[len(waits) // 2] * 1e3, "bulk": megabytes / sum(waits), "pause": waits[-1] * 1e3}[task])


main()
