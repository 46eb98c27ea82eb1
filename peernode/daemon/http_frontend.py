"""Starts the HTTP frontend, or a stand-in for its probes. Its libraries are imported only if `--http` was given."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import trio

from ..api.api import Api
from ..frontends.http.config import HttpConfig
from ..limits import HTTP_PROBE_DELAY_S
from ..runtime.time_and_random import MachineClock
lazy from ..frontends.http.server import serve


def start_http(nursery: trio.Nursery, setup: HttpConfig | None, api: Api | None) -> None:
    if setup is not None:
        nursery.start_soon(serve, setup, api)


@contextmanager
def answering_probes(setup: HttpConfig | None, activity: str) -> Iterator[None]:
    """Answer `/livez` while the block runs, so that an orchestrator does not kill the node during long work.

    Other requests get 503, saying "this node `activity`". A thread serves them, because the block may hold up the
    event loop, or run outside it.
    """
    if setup is None:
        yield
        return
    done = threading.Event()
    with ThreadPoolExecutor(1, "peernode-probes") as thread:
        served = thread.submit(_answer_until, done, replace(setup, activity=activity))
        try:
            yield
        finally:
            done.set()
    served.result()


def _answer_until(done: threading.Event, setup: HttpConfig) -> None:
    async def answer() -> None:
        async with trio.open_nursery() as nursery:
            start_http(nursery, setup, None)
            if setup.certificate is not None:
                nursery.start_soon(setup.certificate.reload_periodically)
            await trio.to_thread.run_sync(done.wait, abandon_on_cancel=True)
            nursery.cancel_scope.cancel()

    if not done.wait(HTTP_PROBE_DELAY_S):
        trio.run(answer, clock=MachineClock())
