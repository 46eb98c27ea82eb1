"""Unmodified libraries for locks, rate limits and jobs grant nothing twice, whichever members they use."""

import os
import subprocess
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..redis.packages.installed import INSTALL_S_MAX, installed

CONTENDER = Path(__file__).with_name("contender.py")


@pytest.mark.long
@pytest.mark.timeout(INSTALL_S_MAX + 300)
def test_lock_limit_and_jobs_through_faults(three, tmp_path):
    """A program runs beside each member, through a rolling restart, a crash of the decider, and its isolation."""
    packages, log = installed("python"), tmp_path / "granted"
    environment = os.environ | {"PYTHONPATH": f"{packages / 'arq'}:{packages / 'redis-5.2.1'}"}

    def granted():
        return Counter(tuple(line.split()) for line in log.read_text().splitlines())

    def await_progress():
        before = granted()
        wait_until(
            lambda: {it[0] for it in granted() - before} >= {"lock", "passed", "job"}, 90, "all to go on"
        )

    with ExitStack() as stack, log.open("ab") as output:
        for name in three.names:
            port = three.address(name, "redis").rpartition(":")[2]
            command = [packages / "bin/python", "-P", CONTENDER, port, tmp_path]
            program = stack.enter_context(subprocess.Popen(command, stdout=output, env=environment))
            stack.callback(program.kill)
        await_progress()
        for name in three.roles():
            three.restart(name)
            await_progress()
        three.kill(decider := three.roles()[0])
        await_progress()
        three.restart(decider)
        decider, *others = three.roles()
        three.partition([decider], others)
        wait_until(lambda: three.client(others[0]).status()["conditions"]["decider"] != decider)
        await_progress()
        three.heal()
        await_progress()

    most = {"overlap": 0, "passed": 3, "job": 1}
    assert {line: times for line, times in granted().items() if times > most.get(line[0], times)} == {}
    assert sum(line[0] == "lock" for line in granted()) > 1, "only one member's program has had the lock"
