"""Real applications that work on a SQLite file, for tests of the bridges. Usage: APPLICATION FILE

Each line on standard input causes one piece of work, after which the program prints `done`.
"""

import os
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random

PACKAGES = "apscheduler==3.11.4", "huey==3.6.3", "sqlalchemy==2.1.11"
RANDOM = Random(0)


def run_django(path: str) -> Iterator[None]:
    """Users sign up, log in and log out. Each request has its own connection, and a rollback journal."""
    import django
    from django.conf import settings

    settings.configure(
        SECRET_KEY="test",
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
        DATABASES={
            "default": {
                "ENGINE": "django.db.backends.sqlite3",
                "NAME": path,
                "OPTIONS": {"transaction_mode": "IMMEDIATE"},
            }
        },
    )
    django.setup()
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.db import connection
    from django.test import Client

    call_command("migrate", verbosity=0)
    for number in count():
        browser, user = Client(), User.objects.create(username=f"user{os.getpid()}-{number}")
        browser.force_login(user)
        connection.close()
        yield
        RANDOM.choice((browser.logout, browser.logout, user.delete))()
        connection.close()
        yield


def run_huey(path: str) -> Iterator[None]:
    """Tasks are queued and executed, and their results are taken. The connection stays open, in WAL mode."""
    from huey import SqliteHuey

    huey = SqliteHuey(filename=path, journal_mode=os.environ.get("JOURNAL_MODE", "wal"))
    pay = huey.task(name="pay")(lambda cents: "paid" * cents)
    while True:
        results = [pay(RANDOM.randint(1, 2000)) for _ in range(RANDOM.randint(1, 5))]
        yield
        while task := huey.dequeue():
            huey.execute(task)
        yield
        assert all(result.get() for result in results)
        yield


def run_apscheduler(path: str) -> Iterator[None]:
    """Jobs are added, moved and run, which removes them. The scheduler's thread writes too."""
    from apscheduler.events import EVENT_JOB_REMOVED
    from apscheduler.schedulers.background import BackgroundScheduler

    store = {"type": "sqlalchemy", "url": f"sqlite:///{path}"}
    scheduler, removed = BackgroundScheduler({"apscheduler.jobstores.default": store}), threading.Semaphore(0)
    scheduler.add_listener(lambda _: removed.release(), EVENT_JOB_REMOVED)
    scheduler.start()
    while True:
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        job = scheduler.add_job("time:time", "date", run_date=tomorrow, misfire_grace_time=None)
        yield
        job.reschedule("date", run_date=tomorrow + timedelta(hours=1))
        yield
        job.reschedule("date")
        removed.acquire()
        yield


if __name__ == "__main__":
    application = {"django": run_django, "huey": run_huey, "apscheduler": run_apscheduler}[sys.argv[1]]
    for _ in zip(sys.stdin, application(sys.argv[2]), strict=False):
        print("done", flush=True)
