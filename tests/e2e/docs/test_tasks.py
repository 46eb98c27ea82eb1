"""Runs the pages about upgrading, replacing a machine and undoing a mistake, and checks an offline site.

The examples of docs/guide/offline.md run with the rest of the guide, in test_readme.py.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from .examples import TASKS, Shell, Step, blocks_of, run_step, shell_in, steps_of

REPLACE = "docs/operations/replace-a-machine.md"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    """A shell whose local cluster is removed after the test."""
    with shell_in(tmp_path) as shell:
        try:
            yield shell
        finally:
            shell.run("peernode cluster down --purge")


def expect(shell: Shell, command: str, *shown: str) -> None:
    """Run a command as if it were on a page, with `shown` as its output."""
    run_step(Step(command, list(shown)), shell, {})


@pytest.mark.parametrize("page", TASKS)
def test_page(shell: Shell, page: str) -> None:
    """The examples on the page work. The first block starts their cluster."""
    bindings: dict[str, str] = {}
    for step in (step for block in blocks_of(page) for step in steps_of(block)):
        if step.command == "peernode forget n3":  # `leave` returns before the node has told the others
            expect(shell, "peernode members --state left", "...", "n3 left ...")
        bindings |= run_step(step, shell, bindings)


def test_replacing_a_lost_machine(shell: Shell) -> None:
    """The steps for a planned replacement, without `leave`, also replace a killed node under its old name."""
    *steps, _cleanup = (step for block in blocks_of(REPLACE) for step in steps_of(block))
    bindings: dict[str, str] = {}
    for step in steps:
        if step.command == "peernode invite":
            for keyspace in ("bank", "big"):
                expect(shell, f"peernode set key kept --keyspace {keyspace}", "ok ...")
            expect(shell, "peernode cluster kill n3")
            expect(shell, "peernode members --state dead", "...", "n3 dead ...")
        if "--node n3" not in step.command:
            renamed = Step(step.command.replace("n4", "n3"), [it.replace("n4", "n3") for it in step.shown])
            bindings |= run_step(renamed, shell, bindings)
    for keyspace in ("bank", "big"):
        expect(shell, f"PEERNODE_HOME=new peernode get key --keyspace {keyspace} --node n3", "kept")


def test_readings_survive_a_crash_while_offline(shell: Shell) -> None:
    """Readings from before and after a crash reach the center, also in a keyspace of the site's own."""
    expect(shell, "peernode cluster up -n 2 >/dev/null 2>&1; export PEERNODE_NODE=n1")
    expect(shell, "peernode tags set site=center --node n1; peernode tags set site=shop1 --node n2")
    expect(shell, "peernode members --tag site=shop1", "...", "n2 alive ...")
    expect(shell, "peernode keyspace create shop1 --on site=shop1,center --replicas 2", "created ...", "...")
    expect(shell, "peernode keyspace show shop1 --node n2", "...", "placement ...: ok", "...")
    expect(shell, "peernode cluster partition n1 n2", "partitioned n1 | n2")
    keyspaces = ("default", "shop1")
    for keyspace in keyspaces:
        expect(shell, f"peernode set before 1 --keyspace {keyspace} --node n2", "ok ...")
    expect(shell, "peernode cluster kill n2 && peernode cluster restart n2", "...", "restarted n2")
    for keyspace in keyspaces:
        expect(shell, f"peernode set after 2 --keyspace {keyspace} --node n2", "ok ...")
    expect(shell, "peernode get before --node n1; echo $?", "...", "3")
    expect(shell, "peernode cluster heal", "healed")
    for keyspace in keyspaces:
        expect(shell, f"peernode ls --keyspace {keyspace} --node n1", "KEY VALUE", "after 2", "before 1")
