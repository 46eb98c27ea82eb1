"""Runs a function in a forked child."""

import multiprocessing
from collections.abc import Callable

from peernode.client import PeernodeError

FORK = multiprocessing.get_context("fork")
STUCK_S = 30


def in_child(*actions: Callable[[], object]) -> list[object]:
    """Call each function in a forked child. Return the result or the error code of each."""

    def result_of(action: Callable[[], object]) -> object:
        try:
            return action()
        except PeernodeError as error:
            return error.code

    parent_end, child_end = FORK.Pipe()
    child = FORK.Process(target=lambda: child_end.send([result_of(action) for action in actions]))
    child.start()
    try:
        assert parent_end.poll(STUCK_S), "the child is stuck"
        results: list[object] = parent_end.recv()
        child.join(STUCK_S)
        assert child.exitcode == 0
        return results
    finally:
        child.kill()
        child.join()
