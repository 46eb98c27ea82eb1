"""Restarts a simulated daemon."""

import trio

DAY_MS = 86_400_000


async def restart(hosts, skew_ms, *, is_synchronized=False):
    for host in hosts:
        if host.is_up:
            await host.kill()
    async with trio.open_nursery() as nursery:
        for host in hosts:
            host.environment.skew_ms, host.environment.is_synchronized = skew_ms, is_synchronized
            nursery.start_soon(host.start)
    await trio.sleep(4)
