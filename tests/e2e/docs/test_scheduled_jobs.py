"""The crontab lines of the recipes are silent on an ordinary night, and report a night without a majority."""

import re
import subprocess
import sys

import pytest

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemons, environment
from .examples import ROOT

RECIPES = ROOT / "docs/recipes"
PEERNODE = f'peernode() {{ {sys.executable} -P -m peernode "$@"; }}'


def night(recipe: str, daemons: Daemons) -> subprocess.CompletedProcess[str]:
    """Run a recipe's crontab line on the node a, with a job that prints `done`. Return all its output."""
    page = (RECIPES / recipe / "README.md").read_text()
    (line,) = re.findall(r"(?m)^0 2 \* \* \* +(.*)", page)
    line = re.sub(r"\./report\.sh|python3 nightly\.py.*", "echo done", line.replace(r"\%", "%"))
    line = re.sub(r"--wait \S+", "--wait 0s", line)
    return subprocess.run(
        ["sh", "-c", f"{PEERNODE}; {line}"],
        env=environment(daemons.home) | {"PEERNODE_NODE": "a"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=DEADLINE_S,
    )


def test_machine_that_comes_second_is_silent(daemons: Daemons) -> None:
    """Cron has nothing to mail, so the line has no need to discard its errors."""
    with daemons("a").start().connect() as node:
        node.create_keyspace("jobs", "coordinated")
    nights = [night("nightly", daemons) for _ in range(2)]
    assert [(done.returncode, done.stdout) for done in nights] == [(0, "done\n"), (0, "")]


@pytest.mark.parametrize(("recipe", "keyspace"), [("nightly", "jobs"), ("cron", "locks")])
def test_night_without_a_majority_is_reported(daemons: Daemons, recipe: str, keyspace: str) -> None:
    """The line ends with an error that names the cause."""
    a, b = daemons.start("ab")
    with a.connect() as node:
        node.create_keyspace(keyspace, "coordinated", voters=["b"])
    b.terminate()
    done = night(recipe, daemons)
    assert (done.returncode != 0, "voter" in done.stdout, "done" in done.stdout) == (True, True, False)
