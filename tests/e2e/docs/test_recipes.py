"""Runs the recipes in docs/recipes/ as a reader would."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import environment
from .examples import ROOT, blocks_of, matches, steps_of

RECIPES = ROOT / "docs" / "recipes"
NAMES = sorted({page.parent.name for page in RECIPES.glob("*/README.md")} - {"shops"})
"""The recipes with a `run` script. tests/e2e/nat/shops runs the commands of the other one."""
MARKS = {"balance": pytest.mark.fast}


class RecipeRunner:
    """Runs recipes, and finds their leftover processes by the TMPDIR that those inherit."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def start(self, command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            ["sh", "-c", f"exec {command}"],
            cwd=ROOT,
            env=environment(self.directory) | {"TMPDIR": str(self.directory)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def processes(self) -> list[int]:
        pids = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has exited, or is another user's
                if f"TMPDIR={self.directory}\0".encode() in (process / "environ").read_bytes():
                    pids.append(int(process.name))
        return pids

    def check_nothing_is_left(self) -> None:
        wait_until(lambda: not self.processes(), what="the end of all processes")
        assert list(self.directory.iterdir()) == []


@pytest.fixture
def player(tmp_path: Path) -> Iterator[RecipeRunner]:
    made = RecipeRunner(tmp_path)
    yield made
    for pid in made.processes():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in NAMES])
def test_recipe(name: str, player: RecipeRunner) -> None:
    """Each recipe passes its own checks, prints its documented output, and leaves no process or file."""
    blocks = blocks_of(f"docs/recipes/{name}/README.md")
    ((step,),) = [steps_of(block) for block in blocks if block.language == "console"]

    with player.start(step.command) as process:
        stdout, stderr = process.communicate()

    if stderr.startswith("this recipe requires "):
        assert "CI" not in os.environ, stderr
        pytest.skip(stderr)
    assert (process.returncode, stderr) == (0, "")
    assert matches(step.shown, stdout, {}) is not None, stdout
    player.check_nothing_is_left()


@pytest.mark.fast
@pytest.mark.parametrize("name", NAMES)
def test_code_on_the_page_is_that_of_the_recipe(name: str) -> None:
    """Each Python snippet on a recipe's page appears in the recipe's code, apart from indentation."""
    programs = [code_of(file.read_text().splitlines()) for file in (RECIPES / name).glob("*.py")]
    shown = [code_of(b.lines) for b in blocks_of(f"docs/recipes/{name}/README.md") if b.language == "python"]

    assert shown or len(programs) == 1, "only a recipe that is all command lines shows no code"
    assert [code for code in shown if not any(code in program for program in programs)] == []


def code_of(lines: list[str]) -> str:
    return "\n".join(line.strip() for line in lines if line.strip())


def test_recipe_that_is_interrupted_leaves_nothing(player: RecipeRunner) -> None:
    """Ctrl-C cleans up a recipe, even while its nodes are starting."""
    with player.start("docs/recipes/flags/run") as process:
        wait_until(lambda: any(player.directory.glob("recipe-*/dev/n1/sock")), what="the first node")
        os.killpg(process.pid, signal.SIGINT)
        _, stderr = process.communicate()

    assert (process.returncode, stderr) == (128 + signal.SIGINT, "")
    player.check_nothing_is_left()
