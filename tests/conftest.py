"""Fixtures for all tests."""

import fcntl
import gc
import os
import signal
import time
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from .e2e.harness.clusters import Cluster
from .e2e.harness.daemons import IS_MEASURING_COVERAGE, Daemons, daemons_in
from .e2e.harness.forking import FORK_SERVERS

pytest_plugins = ["tests.sampling", "tests.tiers"]

# Property tests draw the same examples in every run, and have no time limit, because the machine may be busy.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("brief", settings.get_profile("seeded"), max_examples=20)
settings.load_profile("seeded")

# Commands print local time. A test of other zones sets its own.
os.environ["TZ"] = "UTC"
time.tzset()

for number in (signal.SIGINT, signal.SIGHUP):
    if signal.getsignal(number) is signal.SIG_IGN:
        # A shell's background job ignores SIGINT, and a process under nohup ignores SIGHUP. Processes that tests
        # start would inherit that. A handler is not inherited, so install one that does nothing.
        signal.signal(number, lambda *_: None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--kill-rounds", type=int, default=4, help="how often a node of three is killed under load"
    )
    parser.addoption(
        "--kill-seed", type=int, default=1, help="seed that selects the node to kill in each round"
    )
    parser.addoption("--scrub-writes", type=int, default=4000, help="number of writes in the scrub test")
    parser.addoption("--write-golden", action="store_true", help="write golden files that are missing")
    parser.addoption("--fresh-interpreters", action="store_true", help="start no process from a fork server")


def pytest_configure(config: pytest.Config) -> None:
    """Make the fast tier cheaper. The long run repeats the property tests in full."""
    if config.getoption("--tier") == "fast":
        FORK_SERVERS.count = 1
        settings.load_profile("brief")
        # Otherwise each worker parses every imported module of the project, to use its constants as examples.
        providers.is_local_module_file = lambda _path: False


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Reduce Python's garbage collection work: collected tests and most simulator objects are long-lived."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(50_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a test module, so that the others find it compiled."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as module:
        fcntl.flock(module, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a test and its fixtures start daemons and commands from fork servers."""
    is_fresh = item.config.getoption("--fresh-interpreters") or "fresh_interpreter" in item.keywords
    if is_fresh or item.path.parent.name == "bench" or IS_MEASURING_COVERAGE:
        return (yield)
    with FORK_SERVERS.enabled():
        return (yield)


def pytest_sessionfinish() -> None:
    FORK_SERVERS.close()


@pytest.fixture(scope="session", params=["asyncio", "trio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    """Run each test of the async client on both asyncio and trio."""
    return str(request.param)


@pytest.fixture
def daemons(tmp_path: Path) -> Iterator[Daemons]:
    """Yield a factory for real daemons that use a temporary peernode home directory."""
    with daemons_in(tmp_path) as made:
        yield made


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yield a local cluster, not yet started, that uses a temporary peernode home directory."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    made = Cluster()
    try:
        yield made
    finally:
        made.end()
