"""Runs unmodified Redis libraries that write to one node, read from another, and survive a node failure."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from ....waiting import wait_until
from ...harness.daemons import daemons_in
from ..servers import free_port
from .installed import HERE, INSTALL_S_MAX, installed

HELPERS = ("__init__", "freshness", "installed", "turns")
PROGRAMS = {
    "python": sorted(
        path.name
        for path in HERE.glob("*.py")
        if path.stem not in HELPERS and not path.stem.startswith("test_")
    ),
    "node": sorted(path.name for path in HERE.glob("*.mjs") if path.stem not in HELPERS),
    "php": ["symfony.php"],
}
SYMFONY = Path("/usr/share/php/Symfony/Component/Lock")
LOCKS = ("--redis-locks", "lock:*", "--redis-locks", "mutex:*")


class ProgramResult(NamedTuple):
    """The exit code and output of a program."""

    code: int
    output: str


def interpreter(language: str) -> tuple[list[str], Path]:
    """Return the interpreter command for a language, and the directory from which to run its programs."""
    if language == "php":
        if not SYMFONY.exists():
            pytest.skip("needs Debian's php-cli, php-redis, php-symfony-cache and php-symfony-lock")
        return ["php", "-d", "zend.assertions=1"], HERE
    directory = installed(language)
    if language == "python":
        return [str(directory / "bin/python")], HERE
    for path in HERE.glob("*.mjs"):
        shutil.copy(path, directory)
    return ["node"], directory


@pytest.fixture(scope="module", params=PROGRAMS)
def ended(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, ProgramResult]]:
    """Run all programs of one language concurrently, each in its own database, and yield their results.

    A third node preserves the majority that locks need after the first node is killed.
    """
    command, directory = interpreter(request.param)
    home, ports = tmp_path_factory.mktemp("packages"), (free_port(), free_port())
    with daemons_in(home) as daemons:
        first, second, third = daemons("n1"), daemons("n2"), daemons("n3")
        first.start("--redis", f"127.0.0.1:{ports[0]}", *LOCKS)
        second.start("--redis", f"127.0.0.1:{ports[1]}", *LOCKS, "--seed", first.address)
        third.start("--seed", first.address)
        running = {}
        for database, name in enumerate(PROGRAMS[request.param]):
            arguments = [*command, str(directory / name), *map(str, ports), str(database)]
            with (home / f"{name}.log").open("w") as log:
                running[name] = subprocess.Popen(
                    arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
                )
        try:
            for program in running.values():
                assert program.stdout is not None
                program.stdout.readline()
            first.kill()
            # A condition that is still sent to the dead decider has an unknown outcome.
            wait_until(lambda: second.state_of("n1") == "dead", what="n2 to miss n1")
            outputs = {
                name: program.communicate("killed\n", timeout=60)[0] for name, program in running.items()
            }
        finally:
            for program in running.values():
                program.kill()
                program.communicate()
        yield {
            name: ProgramResult(program.returncode, outputs[name] + (home / f"{name}.log").read_text())
            for name, program in running.items()
        }


@pytest.mark.long(except_for=["python"])
@pytest.mark.timeout(INSTALL_S_MAX + 180)
def test_packages_work_while_a_node_dies(ended: dict[str, ProgramResult]) -> None:
    """Each library reads on one node the data it wrote on another, and continues after that other node dies."""
    assert {name: result.output for name, result in ended.items() if result.code} == {}
