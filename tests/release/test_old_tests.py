"""Replays the README and the CLI tests of each release against the current code.

They run in a checkout of the released commit in which only `bin` and `.venv` are current. A test therefore imports
the released modules, regardless of later renames, but the processes that it starts run the current code.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from ..e2e.harness.old_releases import ROOT, NoHistory, extract_commit, skip
from . import BEFORE_0_3, COMMITS, SCHEMA_3, SCHEMA_4
from .differences import TESTS, WORDING

pytestmark = pytest.mark.slow

README_TESTS = {
    it: "tests/e2e/test_readme.py" if it in BEFORE_0_3 else "tests/e2e/docs/test_readme.py" for it in COMMITS
}
COMMAND_TESTS = ("tests/e2e/test_cli.py", "tests/e2e/test_cli_endings.py", "tests/e2e/test_cli_keys.py")
REPLAYED_FILES = ("README.md", "docs/*.md", *COMMAND_TESTS)
FULLY_REPLAYED = (SCHEMA_3, SCHEMA_4)
"""The releases whose README and CLI tests are all replayed.

For later releases only the README's quick start is run, because their other tests duplicate the current ones.
"""
DEADLINE_S = 60.0
"""Guards against a hang. It replaces the 15 s of the released tests, which the demo can exceed on a busy machine."""


@pytest.fixture(scope="module", params=COMMITS)
def released(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """Return a checkout of a released commit, named after it, that uses the current `bin` and `.venv`."""
    directory = tmp_path_factory.mktemp(request.param, numbered=False)
    try:
        extract_commit(request.param, directory)
    except NoHistory as missing:
        skip(missing)
    (directory / "bin").rename(directory / "bin-of-then")
    for name in ("bin", ".venv"):
        (directory / name).symlink_to(ROOT / name)
    reword(directory)
    tests = directory / README_TESTS[request.param]
    tests.write_text(re.sub(r"(?m)^DEADLINE_S = .*", f"DEADLINE_S = {DEADLINE_S}", tests.read_text()))
    return directory


def reword(directory: Path) -> None:
    """Replace the messages that a release's tests and pages quote with today's wording."""
    for change in WORDING:
        if directory.name in change.releases:
            paths = [path for pattern in REPLAYED_FILES for path in directory.glob(pattern)]
            for old, new in change.replacements.items():
                quoting = [path for path in paths if old in path.read_text()]
                assert quoting, f"{directory.name} does not quote {old!r}"
                for path in quoting:
                    path.write_text(path.read_text().replace(old, new))


@pytest.mark.timeout(900)
def test_old_tests_pass_on_todays_code(released: Path) -> None:
    """A release's tests pass on the current code. List intended differences in differences.py, with a reason."""
    if released.name in FULLY_REPLAYED:
        tests = [README_TESTS[released.name], *COMMAND_TESTS]
    else:
        tests = [f"{README_TESTS[released.name]}::test_quick_start"]
    left_out = [f"--deselect={test}" for test in TESTS.get(released.name, ())]
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(
        [*command, *tests, *left_out],
        cwd=released,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"


def test_released_tests_start_the_current_code(released: Path) -> None:
    """In the checkout of a release, both `bin/peernode` and `python -P` run the current code."""
    where = "import peernode; print(peernode.__file__)"
    result = subprocess.run(
        [sys.executable, "-P", "-c", where], cwd=released, capture_output=True, text=True, check=True
    )
    assert Path(result.stdout.strip()).is_relative_to(ROOT)
    assert (released / "bin" / "peernode").resolve() == ROOT / "bin" / "peernode"
