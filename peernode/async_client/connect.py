"""`connect`, which finds a daemon and opens an `AsyncClient` to it."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import anyio

from ..client.calls.requests import TIMEOUT_S
from ..client.connect import path_for
from ..client.errors import PeernodeError
from ..client.near_cache import NearCache
from ..client.transport.discovery import find_socket
from ..client.transport.login import Password, login_params
from ..client.transport.reconnect import (
    READINESS_PROBE,
    RECONNECT_INTERVAL_S,
    Patience,
    StartupWait,
    is_unsynced_error,
)
from .client import AsyncClient
from .connection import AsyncChannel, open_socket
from .tasks import background_tasks


@asynccontextmanager
async def connect(
    socket: str | Path | None = None,
    *,
    node: str | None = None,
    cluster: str | None = None,
    timeout_s: float = TIMEOUT_S,
    reconnect_s: float | None = None,
    ticket: str | None = None,
    near: int | None = None,
    near_old: bool = False,
    password: Password = None,
) -> AsyncIterator[AsyncClient]:
    """Connect to a daemon for the duration of an `async with` block, under asyncio or trio.

    Takes the same arguments as `connect_sync`. Handlers registered with `on` and `reply` run until the block exits.
    Raises `NoDaemon` if no matching daemon is running.
    """
    cache, startup = NearCache(near, near_old) if near else None, StartupWait(reconnect_s)
    async with AsyncExitStack() as stack:
        while True:
            try:
                if ticket is None:
                    path = find_socket(socket, node=node, cluster=cluster)
                else:
                    path = await anyio.to_thread.run_sync(path_for, ticket, None, password)
                channel = AsyncChannel(
                    await open_socket(path, timeout_s, password),
                    path,
                    timeout_s,
                    Patience(reconnect_s),
                    cache,
                    password=password,
                )
                stack.callback(channel.close)
                if (
                    startup.has_waited
                    and not login_params(password)
                    and is_unsynced_error(response := await channel.call_raw(READINESS_PROBE))
                ):
                    raise response
                break
            except PeernodeError as failure:
                await stack.aclose()
                startup.on_failure(failure)
            await anyio.sleep(RECONNECT_INTERVAL_S)
        async with background_tasks() as tasks:
            yield AsyncClient(channel, tasks)
