"""Replays the README and the CLI tests of each release since 1.0 on the current code.

They run in a checkout of the released commit in which only `bin` and `.venv` are current. A test therefore imports
the released modules, regardless of later renames, but the processes that it starts run the current code.
The tests of the Python clients are the exception: they import the current modules too.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from ..e2e.harness.old_releases import ROOT, NoHistory, extract_commit, skip
from . import NEWEST, OLDEST_PEER, VERSION_1_0
from .differences import TESTS
from .released import release_cases

pytestmark = pytest.mark.slow

PYTEST_ARGUMENTS = {
    VERSION_1_0: (
        "--fresh-interpreters",  # the released fork server imports private modules of the current code
        "tests/e2e/docs/test_readme.py",
        "tests/e2e/cli/test_conventions.py",
        "tests/e2e/cli/test_interruption.py",
        "tests/e2e/cli/test_keys.py",
    ),
}
"""The tests that are replayed for each release. Tests that patch the daemon cannot be, as they use private names."""


@pytest.fixture(scope="module", params=release_cases(since=OLDEST_PEER))
def released(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """Return a checkout of a released commit, named after it, that uses the current `bin` and `.venv`."""
    directory = tmp_path_factory.mktemp(request.param, numbered=False)
    check_out(request.param, directory, current=("bin", ".venv"))
    return directory


def check_out(commit: str, directory: Path, current: tuple[str, ...]) -> None:
    """Extract a commit, with links to today's directories in place of those that `current` names."""
    try:
        extract_commit(commit, directory, ".", *(f":!{name}" for name in current))
    except NoHistory as missing:
        skip(missing)
    for name in current:
        (directory / name).symlink_to(ROOT / name)


def replay(commit: str, directory: Path, *arguments: str) -> None:
    """Run pytest in the checkout of a release, without the tests that differences.py lists, and expect success."""
    left_out = [f"--deselect={test}" for test in TESTS.get(commit, ())]
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments, *left_out]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"


@pytest.mark.timeout(900)
def test_old_tests_pass_on_todays_code(released: Path) -> None:
    """A release's tests pass on the current code. List intended differences in differences.py, with a reason."""
    replay(released.name, released, *PYTEST_ARGUMENTS[released.name])


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_old_tests_of_the_python_clients_pass_on_todays_clients(tmp_path: Path) -> None:
    """The newest release's tests of its clients pass if they import the current package."""
    check_out(NEWEST, tmp_path, current=("bin", ".venv", "peernode", "protocol"))
    replay(NEWEST, tmp_path, "tests/e2e/client")


def test_released_tests_start_the_current_code(released: Path) -> None:
    """In the checkout of a release, both `bin/peernode` and `python -P` run the current code."""
    where = "import peernode; print(peernode.__file__)"
    result = subprocess.run(
        [sys.executable, "-P", "-c", where], cwd=released, capture_output=True, text=True, check=True
    )
    assert Path(result.stdout.strip()).is_relative_to(ROOT)
    assert (released / "bin" / "peernode").resolve() == ROOT / "bin" / "peernode"
