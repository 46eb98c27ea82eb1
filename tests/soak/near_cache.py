"""Threads read through one near cache while daemons are paused and killed.

    python -m tests.soak.near_cache

Reads go to one node and writes to another. No read may return a value older than a state that the connection has
already observed. The seed determines the fault schedule, but process timing is not reproducible.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random
from threading import Event, Thread

from peernode import Client, PeernodeError

from ..e2e.client.cached_reads import MonotonicReadChecker, Stale, near, write
from ..e2e.harness.daemons import Daemon, daemons_in

KEYS = ("b0", "b1", "b2")
READERS = 3
RETRY_DELAY_S = 0.02


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.near_cache", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pn-") as home, daemons_in(Path(home)) as daemons:
        stale = run_soak(daemons.start("abc"), options.seconds, Random(options.seed))
    sys.exit("\n".join(map(str, stale)) or None)


def run_soak(nodes: list[Daemon], seconds: float, random: Random) -> list[Stale]:
    """Run readers, a writer and random faults for `seconds`, and return the stale reads that were detected."""
    done, floors, stale, numbers = Event(), MonotonicReadChecker(), list[Stale](), count(1)
    with near(nodes[0], 1.0) as node, nodes[1].connect(1.0) as writer:
        threads = [Thread(target=change, args=(writer, numbers, done))]
        threads += [Thread(target=read, args=(node, floors, done, stale, it)) for it in range(READERS)]
        for thread in threads:
            thread.start()
        try:
            until_s = time.monotonic() + seconds
            while time.monotonic() < until_s and not stale:
                done.wait(random.random() * 1.5)
                kill_or_pause(random.choice([nodes[0], *nodes]), random, done)
        finally:
            done.set()
            for thread in threads:
                thread.join()
        print(f"{next(numbers) - 1} changes, {node.near}")
    return stale


def kill_or_pause(daemon: Daemon, random: Random, done: Event) -> None:
    if random.random() < 0.4:
        daemon.kill()
        daemon.start()
        return
    assert daemon.process is not None
    daemon.process.send_signal(signal.SIGSTOP)
    done.wait(random.random() * 3)
    daemon.process.send_signal(signal.SIGCONT)


def change(node: Client, numbers: Iterator[int], done: Event) -> None:
    random = Random(1)
    while not done.is_set():
        number = next(numbers)
        try:
            write(node, KEYS[number % len(KEYS)], number, random)
        except PeernodeError:
            done.wait(RETRY_DELAY_S)


def read(node: Client, floors: MonotonicReadChecker, done: Event, stale: list[Stale], seed: int) -> None:
    random = Random(seed)
    while not done.is_set():
        try:
            floors.check(node, random.choice(KEYS))
        except PeernodeError:
            done.wait(RETRY_DELAY_S)
        except Stale as error:
            stale.append(error)
            return


if __name__ == "__main__":
    main()
