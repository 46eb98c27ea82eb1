"""The workers of job_cases.py. Each job appends the time of its start to the file `RUNS`.

Usage: job_tasks.py peernode SOCKET | huey SOCKET. Celery imports `app`, whose broker is `BROKER`.
"""

import os
import sys
import time
from functools import cache


@cache
def runs() -> int:
    return os.open(os.environ["RUNS"], os.O_WRONLY | os.O_APPEND)


def note_start(*_: object) -> None:
    os.write(runs(), b"%020.6f\n" % time.monotonic())


def huey_task(socket: str):
    from huey import RedisHuey

    huey = RedisHuey(url=f"unix://{socket}", results=False)
    return huey, huey.task(name="start")(note_start)


def celery_task(broker: str):
    """Return a task with the settings that make Celery run it at least once."""
    from celery import Celery

    import peernode.celery  # noqa: F401

    app = Celery(broker=broker, task_acks_late=True, task_reject_on_worker_lost=True, set_as_current=False)
    return app.task(name="start", shared=False)(note_start)


if "BROKER" in os.environ:
    app = celery_task(os.environ["BROKER"]).app
elif sys.argv[1:2] == ["peernode"]:
    import peernode

    peernode.connect_sync(sys.argv[2]).queue("bench").work(note_start)
elif sys.argv[1:2] == ["huey"]:
    huey_task(sys.argv[2])[0].create_consumer(workers=1, periodic=False).run()
