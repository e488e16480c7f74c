"""A web application that hands each upload to Celery's worker, through RabbitMQ and a volume that both have."""

import os
import threading
from pathlib import Path

import celery
import flask

MEDIA = Path("/media")

queue = celery.Celery("tasks", broker=os.environ["BROKER"], backend="rpc://")
# A connection that breaks must show.
queue.conf.update(task_publish_retry=False, broker_connection_retry=False, task_acks_late=True)
web = flask.Flask(__name__)
turn = threading.Lock()


@queue.task
def convert(name: str) -> int:
    """Fails if it runs twice."""
    with (MEDIA / f"{name}.out").open("x") as file:
        file.write((MEDIA / f"{name}.in").read_text().upper())
        file.flush()
        os.fsync(file.fileno())
    return os.getpid()


@web.post("/")
def upload() -> flask.Response:
    name = flask.request.form["name"]
    (MEDIA / f"{name}.in").write_text(name)
    with turn:
        worker = convert.delay(name).get()
    connections = f"{flask.request.environ['REMOTE_PORT']} {os.getpid()} {worker}"
    return flask.Response((MEDIA / f"{name}.out").read_text(), headers={"X-Connections": connections})
