"""Lets a trio task await a function that reports its result through a callback."""

from collections.abc import Callable

import trio


async def result_of[T](start: Callable[[Callable[[T], None]], None]) -> T:
    """Call a function that takes a callback, and return what it passes to the callback."""
    results: list[T] = []
    done = trio.Event()

    def on_result(result: T) -> None:
        results.append(result)
        done.set()

    start(on_result)
    await done.wait()
    return results[0]
