"""Harness that runs bridges as processes on a local cluster and injects random faults."""

import argparse
import fcntl
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from ...waiting import DEADLINE_S, wait_until
from ..harness.clusters import Cluster
from ..harness.daemons import IS_MEASURING_COVERAGE
from ..harness.forking import PEERNODE

NODES = ("n1", "n2", "n3")
ROOT = Path(__file__).parents[3]
TIMEOUT_S = 40.0


class BridgeProcess:
    """A bridge process on one node.

    `changes` names the patches in mutants.py to apply. `prefix` is a wrapper command to run the bridge under.
    """

    def __init__(
        self,
        log: Path,
        node: str,
        words: list[str],
        changes: tuple[str, ...] = (),
        prefix: tuple[str, ...] = (),
    ) -> None:
        self.log, self.node, self.words, self.changes, self._prefix = log, node, words, changes, prefix
        self.start()

    def start(self) -> None:
        mutant = ["-m", "tests.e2e.bridges.mutants", ",".join(self.changes)]
        program = [sys.executable, *mutant] if self.changes else PEERNODE
        with self.log.open("a") as log:
            self._log_offset = log.tell()
            self.process = subprocess.Popen(
                [*self._prefix, *program, "--node", self.node, *self.words],
                stdout=log,
                stderr=log,
                cwd=ROOT,
            )

    @property
    def output(self) -> str:
        """The bridge's output since its last start."""
        return self.log.read_bytes()[self._log_offset :].decode()

    def wait_for_output(self, text: str, timeout_s: float = TIMEOUT_S) -> None:
        wait_until(
            lambda: text in self.output or self.process.poll() is not None,
            timeout_s,
            f"{text!r} in {self.log}",
        )
        assert text in self.output

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(TIMEOUT_S)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Bridges:
    """The bridge processes of one test. They share a new keyspace, and `close` kills them."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory, self.keyspace = cluster, directory, f"k{os.urandom(4).hex()}"
        self.all: list[BridgeProcess] = []
        self.site = "n1"
        """The node on which commands run by default. The fixture `sender_node` may make it a leaf."""
        for node in NODES:
            (directory / node).mkdir(parents=True)

    def start(
        self,
        node: str,
        *words: object,
        run: tuple[object, ...] = (),
        changes: tuple[str, ...] = (),
        prefix: tuple[str, ...] = (),
    ) -> BridgeProcess:
        line = [*words, "--keyspace", self.keyspace, *(("--", *run) if run else ())]
        self.all.append(
            BridgeProcess(
                self.directory / f"{node}-{len(self.all)}.log", node, [*map(str, line)], changes, prefix
            )
        )
        return self.all[-1]

    def command(self, *words: object, node: str = "") -> subprocess.CompletedProcess[str]:
        line = [*PEERNODE, "--node", node or self.site, *map(str, words)]
        return subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    @contextmanager
    def split(self, node: str) -> Iterator[None]:
        self.cluster.partition([[node], [it for it in NODES if it != node]])
        try:
            yield
        finally:
            self.cluster.heal()

    def close(self) -> None:
        for bridge in self.all:
            if IS_MEASURING_COVERAGE:
                bridge.process.send_signal(signal.SIGCONT)
                bridge.stop()
            bridge.kill()

    def restart_killed(self) -> None:
        """Restart the bridges that were killed. Fail if a bridge has exited for any other reason."""
        for bridge in self.all:
            if (code := bridge.process.poll()) is not None:
                assert code == -signal.SIGKILL, bridge.output
                bridge.start()

    def inject_faults(
        self,
        rng: Random,
        for_s: float,
        long_s: float,
        extra_faults: dict[str, Callable[[BridgeProcess], None]],
        prefer: Callable[[], BridgeProcess | None] = lambda: None,
    ) -> list[str]:
        """Inject random faults for `for_s` seconds, and return their descriptions.

        Some faults last `long_s` seconds.
        """
        injected, until_s = [], time.monotonic() + for_s
        while time.monotonic() < until_s:
            self.restart_killed()
            pause_for(rng.uniform(0.3, 1.0))
            bridge, fault = (
                rng.choice(self.all),
                rng.choice(["bridge", "daemon", "machine", "cut", "pause", *extra_faults]),
            )
            bridge, lasting_s = (rng.random() < 0.6 and prefer()) or bridge, rng.choice((0.3, long_s))
            injected.append(f"{fault} {bridge.node}")
            if fault in ("bridge", "machine"):
                bridge.kill()
            if fault in ("daemon", "machine"):
                self.cluster.kill([bridge.node])
                pause_for(lasting_s)
                self.cluster.restart([bridge.node])
            elif fault == "cut":
                with self.split(bridge.node):
                    pause_for(lasting_s)
            elif fault == "pause":
                bridge.process.send_signal(signal.SIGSTOP)
                pause_for(lasting_s)
                bridge.process.send_signal(signal.SIGCONT)
            elif fault in extra_faults:
                extra_faults[fault](bridge)
        return injected

    def settle(self, is_equal: Callable[[], object], what: str) -> None:
        """Wait until `is_equal()` has been continuously true for 0.7 s, restarting killed bridges meanwhile."""
        since_s = [time.monotonic()]

        def has_lasted() -> bool:
            self.restart_killed()
            pause_for(0.1)
            since_s[0] = since_s[0] if is_equal() else time.monotonic()
            return time.monotonic() > since_s[0] + 0.7

        wait_until(has_lasted, TIMEOUT_S, what)


def wait_for_value(read: Callable[[], object], expected: object) -> None:
    """Wait until `read` returns `expected`. A failure shows the last value that was read."""
    found = None

    def is_expected() -> bool:
        nonlocal found
        found = read()
        return found == expected

    try:
        wait_until(is_expected, DEADLINE_S, repr(expected))
    except AssertionError as failure:
        failure.add_note(f"the last value was {found!r}")
        raise


def pause_for(for_s: float) -> None:
    """Sleep for a duration that is part of the schedule, such as the length of a fault."""
    threading.Event().wait(for_s)


@contextmanager
def edit_lock(directory: Path) -> Iterator[None]:
    with directory.with_name("turn").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def repeating(*tasks: Callable[[], None], pause_s: float) -> Iterator[None]:
    """Call each task repeatedly in its own thread for the duration of the block."""
    stop, failures = threading.Event(), []

    def repeat(task: Callable[[], None]) -> None:
        try:
            while not stop.wait(pause_s):
                task()
        except BaseException as failure:  # noqa: BLE001
            failures.append(failure)

    threads = [threading.Thread(target=repeat, args=(task,)) for task in tasks]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    for failure in failures:
        raise failure


@contextmanager
def three_nodes(home: Path) -> Iterator[Cluster]:
    before, os.environ["PEERNODE_HOME"] = os.environ.get("PEERNODE_HOME"), str(home)
    cluster = Cluster()
    try:
        cluster.up(len(NODES))
        yield cluster
    finally:
        cluster.end()
        os.environ.pop("PEERNODE_HOME") if before is None else os.environ.update(PEERNODE_HOME=before)


def main(description: str | None, play: Callable[[Bridges, int], str]) -> None:
    """Run fault schedules from the command line. Keep the files of any schedule that fails."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seeds", type=int, default=10, help="number of schedules")
    parser.add_argument(
        "--first", type=int, default=0, help="the first seed; processes do not repeat exactly"
    )
    options, failures = parser.parse_args(), 0
    with tempfile.TemporaryDirectory(prefix="bridges-") as home, three_nodes(Path(home)) as cluster:
        for seed in range(options.first, options.first + options.seeds):
            with tempfile.TemporaryDirectory(prefix=f"schedule-{seed}-") as directory:
                bridges = Bridges(cluster, Path(directory, "files"))
                try:
                    print(f"seed {seed}: {play(bridges, seed)}", flush=True)
                except AssertionError as failure:
                    failures += 1
                    bridges.close()
                    print(
                        f"seed {seed} is WRONG: {failure}; see {bridges.directory.rename(f'{directory}-kept')}",
                        flush=True,
                    )
                finally:
                    bridges.close()
    print(f"{options.seeds} schedules, {failures} wrong")
    sys.exit(bool(failures))
