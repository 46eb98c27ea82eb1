"""The job queue, Celery and Django on three members, against Huey, Celery and Django on one Redis server."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from threading import Event
from unittest.mock import patch

from ...waiting import wait_until
from ..coordinated import KEYSPACE
from . import job_tasks
from .history_cases import duration_ms
from .lab import VALUE, Case, Lab, Side

LINE_BYTES = 21
WAIT_S = 600
PAUSE_S = 0.1
CELERY = ("-m", "celery", "-A", job_tasks.__name__, "worker", "-c2", "--without-mingle", "--without-gossip")
TASKS = "-c", f"import {job_tasks.__name__}"


class Workers:
    """Starts a worker process, and reads when its jobs have begun."""

    def __init__(self, lab: Lab, *arguments: object, **variables: str) -> None:
        self._runs = lab.directory()
        self._command = [sys.executable, *map(str, arguments)]
        self._variables = os.environ | variables | {"RUNS": str(self._runs)}

    @contextmanager
    def running(self) -> Iterator[None]:
        self._runs.write_bytes(b"")
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(
            self._command, env=self._variables, cwd=Path(__file__).parents[3], **quiet
        ) as worker:
            try:
                yield
                Event().wait(2 * PAUSE_S)  # for the last acknowledgements
            finally:
                worker.terminate()

    def starts(self, count: int) -> list[float]:
        wait_until(lambda: self._runs.stat().st_size >= count * LINE_BYTES, WAIT_S, "the jobs")
        return sorted(map(float, self._runs.read_bytes().split()))

    def drain_rate(self, fill: Callable[[int], object], count: int) -> float:
        fill(count)
        with self.running():
            first, *_, last = self.starts(count)
        return (count - 1) / (last - first)

    def latency_ms(self, put: Callable[[], object]) -> float:
        delays_s = []
        with self.running():
            for number in range(1, 31):
                Event().wait(PAUSE_S)
                began_s = time.monotonic()
                put()
                Event().wait(PAUSE_S / 2)
                delays_s.append(self.starts(number)[-1] - began_s)
        return 1000 * median(delays_s[5:])


def one_by_one(put: Callable[[], object]) -> Callable[[int], object]:
    return lambda count: [put() for _ in range(count)]


def our_rate(lab: Lab, count: int) -> Callable[[], float]:
    queue = lab.connect(lab.nodes[0]).queue("bench")
    workers = Workers(lab, *TASKS, "peernode", lab.nodes[0].path)
    return partial(workers.drain_rate, lambda count: queue.put_many([VALUE] * count), count)


def drains(lab: Lab) -> Iterator[Side]:
    yield Side("peernode", our_rate(lab, lab.keys))
    for peer in lab.redises[: find_spec("huey") is not None]:
        task = job_tasks.huey_task(str(peer.process.path))[1]
        workers = Workers(lab, *TASKS, "huey", peer.process.path)
        yield Side(
            f"Huey on {peer.name}", partial(workers.drain_rate, one_by_one(partial(task, VALUE)), lab.keys)
        )


def backlogs(lab: Lab) -> Iterator[Side]:
    yield Side("peernode", our_rate(lab, 10 * lab.keys))
    yield Side("a hundredth of the backlog", our_rate(lab, lab.keys // 10))


def puts(lab: Lab) -> Iterator[Side]:
    client = lab.connect(lab.nodes[0])
    queue = client.queue("puts")

    def commit() -> None:
        with client.transaction(KEYSPACE) as transaction:
            transaction.put(os.urandom(16), VALUE)

    for name, work in (("peernode", partial(queue.put, VALUE)), ("a plain commit", commit)):
        yield Side(name, lambda work=work: median(duration_ms(work) for _ in range(200)))


def our_socket(lab: Lab) -> None:
    """Make `peernode://` lead to the first member, in this process and its children."""
    lab.case.enter_context(patch.dict(os.environ, PEERNODE_SOCKET=str(lab.nodes[0].path)))


def celery(is_latency: bool, lab: Lab) -> Iterator[Side]:
    our_socket(lab)
    brokers = {"peernode": "peernode://"} | {
        it.name: f"redis://127.0.0.1:{it.port}" for it in lab.redises[:1]
    }
    for name, broker in brokers.items():
        workers, put = Workers(lab, *CELERY, BROKER=broker), job_tasks.celery_task(broker).delay
        drain = partial(workers.drain_rate, one_by_one(put), lab.keys // 10)
        yield Side(name, partial(workers.latency_ms, put) if is_latency else drain)


def cached_pages(lab: Lab) -> Iterator[Side]:
    """A page of 20 kB that `cache_page` finds."""
    import django
    from django.conf import settings
    from django.http import HttpResponse
    from django.test import RequestFactory
    from django.views.decorators.cache import cache_page

    our_socket(lab)
    caches = {"peernode": {"BACKEND": "peernode.django.Cache"}}
    for peer in lab.redises[:1]:
        location = f"redis://127.0.0.1:{peer.port}"
        caches[peer.name] = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}
    settings.configure(CACHES=caches | {"default": caches["peernode"]}, ALLOWED_HOSTS=["*"])
    django.setup()
    request = RequestFactory().get("/")
    for name in caches:
        view = partial(cache_page(600, cache=name)(lambda _: HttpResponse(VALUE * 200)), request)
        yield Side(name, lambda view=view: median(duration_ms(view) for _ in range(500)))


CASES = {
    "job-drain": Case("jobs per second", drains, "2x at least"),
    "job-backlog": Case("jobs per second", backlogs, "0.7x at least"),
    "job-put": Case("ms", puts, "1.2x at most"),
    "celery-drain": Case("tasks per second", partial(celery, False), "0.5x at least"),
    "celery-start": Case("ms", partial(celery, True), "6x at most"),
    "django-page": Case("ms", cached_pages, "1x at most"),
}
