"""The command `manage.py peernode_worker`, which runs the tasks of one queue."""

import signal
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.tasks import task_backends

from ....client.errors import PeernodeError
from ...tasks import TaskBackend


class Command(BaseCommand):
    """Its options are the arguments of `Queue.work`."""

    help = "Run tasks, one at a time. SIGTERM lets the current task finish."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--queue", default="default", help="the queue (default: default)")
        parser.add_argument("--backend", default="default", help="the alias in TASKS (default: default)")
        parser.add_argument(
            "--tries", type=int, default=5, help="the tries of a task that raises (default: 5)"
        )
        parser.add_argument("--timeout", type=float, help="the seconds after which a run is a failed try")
        parser.add_argument("--until-empty", action="store_true", help="exit when no task is left")

    def handle(self, *_: object, **options: Any) -> None:
        backend = task_backends[options["backend"]]
        if not isinstance(backend, TaskBackend):
            raise CommandError(f"the backend {options['backend']!r} is not peernode.django.TaskBackend")
        try:
            queue = backend.queue(options["queue"])
            signal.signal(signal.SIGTERM, lambda *_: queue.stop())
            queue.work(backend.run, **{name: options[name] for name in ("tries", "timeout", "until_empty")})
        except PeernodeError as error:
            raise CommandError(error.message, returncode=error.exit_code) from error
