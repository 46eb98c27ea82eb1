"""Three nodes and three workers under faults. The checks judge what producers were told, and what handlers did.

- J1: every job whose `put` has returned runs.
- J2: without a fault, no job runs twice.
"""

import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import peernode

from ...waiting import wait_until
from ..harness.daemons import cut, environment

BATCH = 100
FAULTS = ("kill_worker", "freeze_worker", "kill_node", "partition")


class Storm:
    def __init__(self, daemons, seed, *mutation, lease="2"):
        self.members = daemons.start("abc", may_be_cut=True)
        self.random, self.worker_options = Random(seed), (lease, *mutation)
        self.log = daemons.home / "runs"
        self.log.touch()
        self.accepted = []
        self.clients = [peernode.connect_sync(it.directory / "sock", lazy=True) for it in self.members]
        self.clients[0].queue("storm").counts()
        self.workers = [self.start_worker(index) for index in range(3)]

    def start_worker(self, index):
        member, program = self.members[index], Path(__file__).with_name("storm_worker.py")
        words = [sys.executable, "-P", program, member.directory / "sock", self.log, *self.worker_options]
        return subprocess.Popen(words, env=environment(member.home), stderr=subprocess.DEVNULL)

    def produce(self, index, count):
        """Enqueue batches through one node. A batch that raises is not repeated, and may or may not run."""
        goal = len(self.accepted) + count
        while len(self.accepted) < goal:
            batch = [b"%032x" % self.random.getrandbits(128) for _ in range(BATCH)]
            with suppress(peernode.PeernodeError):
                self.clients[index].queue("storm").put_many(batch)
                self.accepted += batch

    def await_progress(self):
        size = self.log.stat().st_size
        wait_until(lambda: self.log.stat().st_size > size or self.is_empty(self.healthy), what="a job to run")

    def is_empty(self, index):
        with suppress(peernode.PeernodeError):
            return not any(self.clients[index].queue("storm").counts(limit=1).values())

    def kill_worker(self, index):
        self.workers[index].kill()
        self.workers[index].wait()
        self.workers[index] = self.start_worker(index)
        yield

    def freeze_worker(self, index):
        self.workers[index].send_signal(signal.SIGSTOP)
        yield
        self.workers[index].send_signal(signal.SIGCONT)

    def kill_node(self, index):
        member = self.members[index]
        member.kill()
        yield
        member.start(listen=member.address)

    def partition(self, index):
        victim = self.members[index]
        others = [member for member in self.members if member is not victim]
        cut(victim, *others)
        for other in others:
            cut(other, victim)
        yield
        for member in self.members:
            cut(member)

    def play(self, faults, jobs):
        """Strike while jobs are enqueued and run. Every other fault lasts until the others have run all jobs."""
        try:
            for number, fault in enumerate(faults):
                victim, self.healthy = self.random.sample(range(3), 2)
                with ThreadPoolExecutor() as threads:
                    self.produce(victim, jobs // len(faults) // 2)
                    producing = threads.submit(self.produce, self.healthy, jobs // len(faults) // 2)
                    self.await_progress()
                    for _ in getattr(self, fault)(victim) if fault else ():
                        producing.result()
                        self.await_progress()
                        while number % 2 and not self.is_empty(self.healthy):
                            self.await_progress()
            wait_until(lambda: all(map(self.is_empty, range(3))), 300, "an empty queue")
            assert [worker.poll() for worker in self.workers] == [None] * 3
        finally:
            for worker, client in zip(self.workers, self.clients, strict=True):
                worker.kill()
                worker.wait()
                client.close()
        runs = Counter(self.log.read_bytes().split())
        assert len(self.accepted) >= jobs
        assert not (lost := set(self.accepted) - runs.keys()), f"J1: {len(lost)} jobs were lost"
        return runs.total() - len(runs)


@pytest.mark.timeout(300)
def test_no_job_is_lost(daemons):
    """Each kind of fault strikes once."""
    Storm(daemons, 1).play(FAULTS, 4000)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", [1, 2])
def test_none_of_100_000_jobs_is_lost(daemons, seed):
    """Twenty faults strike, five of each kind."""
    repeated = Storm(daemons, seed).play(Random(seed).sample(FAULTS * 5, 20), 100_000)
    print(f"{repeated} runs were repeated")


@pytest.mark.long
def test_no_job_runs_twice_without_a_fault(daemons):
    """Three workers compete for the jobs. A pause that outlasts a lease is a fault, so theirs is the default."""
    assert Storm(daemons, 1, lease="default").play([None] * 4, 20_000) == 0, "J2"


@pytest.mark.long
def test_acknowledging_before_the_run_is_caught(daemons):
    """The mutant lets its jobs be acknowledged, and does their work later."""
    with pytest.raises(AssertionError, match=r"^J1"):
        Storm(daemons, 1, "acknowledges-first").play(["kill_worker"] * 4, 4000)
