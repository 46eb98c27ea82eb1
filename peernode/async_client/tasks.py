"""Background tasks that are cancelled when an `async with` block exits.

If a task fails, the block is cancelled and raises that task's exception.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import anyio
from anyio.abc import TaskGroup

TaskFunction = Callable[[], Coroutine[Any, Any, None]]
StartTask = Callable[[TaskFunction], object]


@asynccontextmanager
async def open_task_group() -> AsyncIterator[TaskGroup]:
    """Open a task group whose tasks are cancelled when the block exits.

    The group has a cancel scope, so the task that enters the block must also exit it.
    """
    try:
        async with anyio.create_task_group() as tasks:
            yield tasks
            tasks.cancel_scope.cancel()
        return
    except BaseExceptionGroup as group:
        error = unwrap_group(group)
    raise error  # Raised outside `except`, so that the traceback does not show the group as context.


@asynccontextmanager
async def background_tasks() -> AsyncIterator[StartTask]:
    """Yield a function that starts background tasks, which are cancelled when the block exits.

    Under asyncio this uses a native `TaskGroup`, which has no cancel scope. The block can then be entered and
    exited by different tasks, as pytest-asyncio fixtures do.
    """
    if anyio.get_cancelled_exc_class() is not asyncio.CancelledError:
        async with open_task_group() as scope:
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
        error = unwrap_group(group)
    raise error


def unwrap_group(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the only exception of `group`, or the group itself if it has several."""
    return group if len(group.exceptions) > 1 else group.exceptions[0]
