"""Tasks that run beside a block, and end with it. One that fails ends the block, which raises its exception."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import anyio
from anyio.abc import TaskGroup

Work = Callable[[], Coroutine[Any, Any, None]]
Start = Callable[[Work], object]


@asynccontextmanager
async def scope_with_tasks() -> AsyncIterator[TaskGroup]:
    """A group with a cancel scope. The task that enters the block has to leave it."""
    try:
        async with anyio.create_task_group() as tasks:
            yield tasks
            tasks.cancel_scope.cancel()
        return
    except BaseExceptionGroup as group:
        failed = ungrouped(group)
    raise failed  # not in there: the group would be shown as its context


@asynccontextmanager
async def tasks_beside() -> AsyncIterator[Start]:
    """With asyncio another task may leave this block, as in a fixture of pytest-asyncio: its groups have no scope."""
    if anyio.get_cancelled_exc_class() is not asyncio.CancelledError:
        async with scope_with_tasks() as scope:
            yield scope.start_soon
        return
    started: list[asyncio.Task[None]] = []
    try:
        async with asyncio.TaskGroup() as tasks:
            yield lambda work: started.append(tasks.create_task(work()))
            for task in started:
                task.cancel()
        return
    except BaseExceptionGroup as group:
        failed = ungrouped(group)
    raise failed


def ungrouped(group: BaseExceptionGroup[BaseException]) -> BaseException:
    return group if len(group.exceptions) > 1 else group.exceptions[0]
