"""Uses redis-py's lock, django-ratelimit and arq on one Redis port, and prints a line for all that they grant.

    python contender.py PORT DIRECTORY

It runs in the environment of tests/e2e/redis/packages, and carries on through every error until it is killed.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event, Thread

import redis
from arq import Worker, create_pool
from arq.connections import RedisSettings
from django.conf import settings
from django.http import HttpRequest

PORT, DIRECTORY = int(sys.argv[1]), Path(sys.argv[2])
PACE_S = 0.02
CACHE = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{PORT}"}
settings.configure(CACHES={"default": CACHE})


def report(*words):
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def hold_lock():
    with redis.Redis(port=PORT).lock("lock", timeout=10, sleep=PACE_S):
        try:
            (DIRECTORY / "holder").touch(exist_ok=False)
        except FileExistsError:
            report("overlap")
        Event().wait(PACE_S)
        (DIRECTORY / "holder").unlink(missing_ok=True)
        report("lock", PORT)


def pass_limit():
    from django_ratelimit.core import is_ratelimited

    visitor = str(int(2 * time.time()))
    if not is_ratelimited(HttpRequest(), "shop", key=lambda *_: visitor, rate="3/1000d", increment=True):
        report("passed", visitor)


async def job(_, name):
    report("job", name)


async def work(names):
    pool = await create_pool(RedisSettings("127.0.0.1", PORT, conn_retries=0))
    worker = asyncio.create_task(
        Worker([job], redis_pool=pool, poll_delay=PACE_S, handle_signals=False).main()
    )
    while not worker.done():
        await pool.enqueue_job("job", next(names))
        await asyncio.wait([worker], timeout=5 * PACE_S)


def repeat(action):
    while True:
        with suppress(redis.RedisError, OSError):
            action()
        Event().wait(PACE_S)


names = (f"{PORT}/{number}" for number in count())
for action in (hold_lock, pass_limit, lambda: asyncio.run(work(names))):
    Thread(target=repeat, args=[action]).start()
