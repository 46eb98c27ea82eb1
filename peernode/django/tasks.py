"""A backend for Django's tasks, which are jobs of `Client.queue`. It has neither priorities nor results."""

import json
import time
from functools import partial
from typing import Any

from django.db import close_old_connections
from django.tasks import base, signals
from django.tasks.backends.base import BaseTaskBackend
from django.utils import timezone
from django.utils.module_loading import import_string

from ..client.jobs.blocking import Queue
from ..client.jobs.outcomes import Job
from ..client.locations import locate, patiently


class TaskBackend(BaseTaskBackend):
    """`OPTIONS` can have a `LOCATION`, `peernode://[NODE][/KEYSPACE]`."""

    supports_defer = supports_async_task = True

    def queue(self, name: str) -> Queue:
        node, keyspace = locate(self.options.get("LOCATION", ""), "jobs")
        return node.queue(name, keyspace=keyspace)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        result = self._result(task, args, kwargs)  # which checks that the arguments are JSON
        data = json.dumps({"task": task.module_path, "args": result.args, "kwargs": result.kwargs})
        delay_s = task.run_after.timestamp() - time.time() if task.run_after else 0
        job_id = patiently(partial(self.queue(task.queue_name).put, data, delay=delay_s))
        result = self._result(task, args, kwargs, id=job_id, enqueued_at=timezone.now())
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def run(self, job: Job) -> None:
        """Run the task of a job, and raise its exception."""
        call = json.loads(job.data)
        if not isinstance(task := import_string(call["task"]), base.Task):
            raise TypeError(f"{call['task']} is not a task")
        now = timezone.now()
        fields = {"id": job.id, "started_at": now, "last_attempted_at": now, "worker_ids": [""] * job.attempt}

        def result_with(status: str, **more: object) -> Any:
            return self._result(task, call["args"], call["kwargs"], status, **fields, **more)

        running, status = result_with("RUNNING"), "FAILED"
        context = [base.TaskContext(task_result=running)] if task.takes_context else []
        close_old_connections()
        try:
            signals.task_started.send(type(self), task_result=running)
            task.call(*context, *running.args, **running.kwargs)
            status = "SUCCESSFUL"
        finally:
            signals.task_finished.send(
                type(self), task_result=result_with(status, finished_at=timezone.now())
            )
            close_old_connections()

    def _result(self, task: Any, args: Any, kwargs: Any, status: str = "READY", **fields: object) -> Any:
        times = dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at"))
        return base.TaskResult(
            task=task,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            status=base.TaskResultStatus[status],
            **{"id": "", "errors": [], "worker_ids": [], **times, **fields},
        )
