"""The clients of `lockstep bench cluster-patroni`. Each increments a row of its own as fast as the answers come.

The argument is a connection string of libpq. After `counting` on standard error, the server may fail. SIGTERM says that
its successor is there. The output is what the clients have seen, as JSON.
"""

import contextlib
import json
import signal
import sys
import threading
import time

import psycopg2  # type: ignore[import-not-found, import-untyped, unused-ignore]

CLIENTS = 8
RATE_SECONDS = 5
POLL_SECONDS = 0.05
INCREMENT = "update counters set value = value + 1 where client = %s returning value"


class Client(threading.Thread):
    def __init__(self, number: int) -> None:
        super().__init__(daemon=True)
        self.number, self.answers, self.value, self.answered_at = number, 0, 0, time.monotonic()
        self.forget()
        self.start()

    def forget(self) -> None:
        self.lost, self.waited, self.has_failed = 0, 0.0, False

    def run(self) -> None:
        while True:
            try:
                self.count()
            except psycopg2.Error:
                self.has_failed = True
                time.sleep(POLL_SECONDS)

    def count(self) -> None:
        with contextlib.closing(psycopg2.connect(sys.argv[1])) as connection:
            connection.autocommit = True
            cursor = connection.cursor()
            while True:
                cursor.execute(INCREMENT, [self.number])
                (value,), now = cursor.fetchone(), time.monotonic()
                # A server that knows all acknowledged commits answers with a higher number.
                self.lost += max(0, self.value + 1 - value)
                self.waited = max(self.waited, now - self.answered_at)
                self.value, self.answered_at, self.answers = value, now, self.answers + 1


def await_answers(clients: list[Client], more: int) -> None:
    goals = [client.answers + more for client in clients]
    while any(client.answers < goal for client, goal in zip(clients, goals)):
        time.sleep(POLL_SECONDS)


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with contextlib.closing(psycopg2.connect(sys.argv[1])) as connection, connection:
        create = "create table counters as select client, 0 as value from generate_series(0, %s) as client"
        connection.cursor().execute(create, [CLIENTS - 1])
    clients = [Client(number) for number in range(CLIENTS)]
    await_answers(clients, 50)
    before, began = sum(client.answers for client in clients), time.monotonic()
    time.sleep(RATE_SECONDS)
    rate = (sum(client.answers for client in clients) - before) / (time.monotonic() - began)
    for client in clients:
        client.forget()
    print("counting", file=sys.stderr, flush=True)
    signal.sigwait([signal.SIGTERM])
    await_answers(clients, 20)
    seen = {
        "rate": rate,
        "outage_s": max(client.waited for client in clients),
        "lost": sum(client.lost for client in clients),
        "broken": sum(client.has_failed for client in clients),
    }
    print(json.dumps(seen))


main()
