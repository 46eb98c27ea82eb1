"""A Celery application with the settings of the manual, and its tasks."""

import os
import re
import signal
from pathlib import Path

from celery import Celery

MANUAL = Path(__file__).parents[3] / "docs/guide/jobs.md"
settings = {}
exec(re.search(r"## Celery\n\n```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1], settings)
app: Celery = settings["app"]
app.conf.beat_schedule = {"tick": {"task": "touch", "schedule": 0.2, "args": ["tick"]}}


@app.task(name="add")
def add(*numbers):
    return sum(numbers)


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="flaky", bind=True)
def flaky(task):
    if task.request.retries < 2:
        raise task.retry(countdown=0.05)
    return task.request.retries


@app.task(name="touch")
def touch(name):
    Path(name).touch()


@app.task(name="dies_once")
def dies_once():
    if not Path("died").exists():
        touch("died")
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


@app.task(name="large")
def large():
    return "x" * 300_000
