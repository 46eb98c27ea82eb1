"""Renews the lease of a lock in a background task while an `async with` block runs."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

from ..client.calls import requests
from ..client.errors import Conflict, PeernodeError
from ..client.lock_timing import Lease, expire_lease, extend_lease, lease_wait_steps, next_renewal_s
from ..system.boot_clock import boot_time_s
from .connection import AsyncChannel
from .tasks import open_task_group


@asynccontextmanager
async def auto_renew(channel: AsyncChannel, lease: Lease) -> AsyncIterator[None]:
    """Renew `lease` during the block. If the lease is lost, cancel the block and raise `LockLost`."""
    lost: list[Conflict] = []
    async with open_task_group() as tasks:
        tasks.start_soon(renew_loop, channel, lease, lost, tasks.cancel_scope)
        tasks.start_soon(cancel_at_expiry, lease, tasks.cancel_scope)
        yield
    if lost or lease.left_s <= 0:
        raise lost[0] if lost else expire_lease(lease, None)


async def cancel_at_expiry(lease: Lease, scope: anyio.CancelScope) -> None:
    """Cancel `scope` when `lease` expires, even if a renewal is still in progress."""
    while lease.left_s > 0:
        await sleep(lease, lease.left_s)
    scope.cancel()


async def renew_loop(
    channel: AsyncChannel, lease: Lease, lost: list[Conflict], scope: anyio.CancelScope
) -> None:
    """Renew `lease` until it is lost, then append the error to `lost` and cancel `scope`."""
    failure: PeernodeError | None = None
    while (delay_s := next_renewal_s(lease, failure)) is not None:
        await sleep(lease, delay_s)
        if (sent_s := boot_time_s()) >= lease.until_s:
            break
        try:
            await channel.call(requests.renew(lease))
            extend_lease(lease, sent_s)
            failure = None
        except PeernodeError as error:
            failure = error
    lost.append(expire_lease(lease, failure))
    scope.cancel()


async def sleep(lease: Lease, delay_s: float) -> None:
    """Sleep for `delay_s`, or until `lease` expires."""
    for step_s in lease_wait_steps(lease, delay_s):
        await anyio.sleep(step_s)
