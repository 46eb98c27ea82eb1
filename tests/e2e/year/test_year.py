"""No event of events.py changes data or leaves an alarm. This is the mirror image of the table of faults in claims/.

The events happen while clients use a web shop, a Django site and two shops. After each, all that clients were told
must be true, every service must run, and `health` must pass, except that it must name the commits that a crashed
failover writer has lost. Clocks, free space and slow links are faked inside the processes. A power cut kills them,
but loses no unsynced write.

CI runs five events. These commands run a whole year of sixty, with every kind, another year, and one kind of event
on a new installation:

    bin/test --long year
    bin/test --long year --seed 7
    bin/test 'tests/e2e/year/test_year.py::test_event_alone[0-machine_sleeps]'
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import pytest

from ..redis.servers import require_program
from .checks import Year, check_recovery
from .clients import Clients
from .events import EVENTS, LASTING
from .installation import installation_in

YEAR_EVENTS = 60
FIVE = (
    "newest_rows_change_unwatched",
    "migration_by_a_copy",
    "nightly_tar_and_rsync",
    "disks_are_85_percent_full",
    "power_cut_of_all_machines",
)

FORGETS_THE_STOCK = """
if "uvicorn" in sys.orig_argv[2]:
    from peernode import AsyncTransaction
    put = AsyncTransaction.put
    AsyncTransaction.put = lambda self, key, value: value == "999990" or put(self, key, value)
"""
ALERTS_AT_ONCE = """
from peernode.cli.leaf_list import Patience
Patience.is_exceeded = lambda self, site: site["problem_ms"] > 5000
"""


@pytest.mark.timeout(900)
def test_five_events(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Five ordinary events in a row change no data, and leave no alarm."""
    with open_year(tmp_path_factory) as year:
        for kind in FIVE:
            live_through(year, kind, 0)


@pytest.mark.timeout(3600)
@pytest.mark.long
@pytest.mark.seeds(3, sample=1)
def test_whole_year(tmp_path_factory: pytest.TempPathFactory, seed: int) -> None:
    """A random sequence with every kind of event changes no data, and leaves no alarm."""
    random = Random(seed)
    kinds = [*EVENTS, *random.sample(sorted(EVENTS.keys() - LASTING), YEAR_EVENTS - len(EVENTS))]
    random.shuffle(kinds)
    with open_year(tmp_path_factory) as year:
        for number, kind in enumerate(kinds):
            live_through(year, kind, seed * 100 + number)


@pytest.mark.timeout(900)
@pytest.mark.seeds(1, sample=0)
@pytest.mark.parametrize("kind", EVENTS)
def test_event_alone(tmp_path_factory: pytest.TempPathFactory, seed: int, kind: str) -> None:
    """One event on a new installation changes no data, and leaves no alarm."""
    with open_year(tmp_path_factory) as year:
        live_through(year, kind, seed)


@pytest.mark.timeout(900)
@pytest.mark.long
@pytest.mark.parametrize(
    ("mutation", "objection"),
    [(FORGETS_THE_STOCK, "orders_and_stock"), (ALERTS_AT_ONCE, "alerts: needless")],
    ids=["forgets_the_stock", "alerts_at_once"],
)
def test_mutant_is_caught(tmp_path_factory: pytest.TempPathFactory, mutation: str, objection: str) -> None:
    """The checks notice a transaction that loses a write, and an alert about a short absence."""
    with pytest.raises(AssertionError, match=objection), open_year(tmp_path_factory, mutation) as year:
        year.patience_s = 30
        live_through(year, "daemon_starts_last", 0)


@contextmanager
def open_year(directories: pytest.TempPathFactory, mutation: str = "") -> Iterator[Year]:
    for program in ("rsync", "sqlite3"):
        require_program(program, program)
    with installation_in(directories.mktemp("year"), mutation) as installation:
        year = Year(installation, Clients(installation))
        check_recovery(year)
        yield year


def live_through(year: Year, kind: str, seed: int) -> None:
    """Run an event while the clients work, and then all checks. The seed selects its machines and its variant."""
    year.random.seed(seed)
    for machine in year.installation.machines:
        machine.hardware.events += 1
    began_s = time.monotonic()
    try:
        with year.clients.working():
            EVENTS[kind](year)
        check_recovery(year)
    except Exception as failure:
        alone = f"tests/e2e/year/test_year.py::test_event_alone[{seed}-{kind}]"
        failure.add_note(
            f"in the event {kind} with the seed {seed}; the logs are in {year.installation.directory}"
        )
        failure.add_note(f"to run it alone: bin/test '{alone}' --seed {seed}")
        raise
    print(f"{seed} {kind}: {time.monotonic() - began_s:.0f} s", flush=True)
