"""What the events of events.py do to machines, clocks, disks and tills."""

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from ...waiting import DEADLINE_S
from .checks import (
    DATA,
    Year,
    await_checks,
    check_business,
    pass_time,
)
from .installation import Member
from .machines import Machine, Service

MOMENT_S = 8
"""Stands for an absence of a minute. It outlasts a lease and the detection of a death, but no alert's threshold."""


def shuffled[T](year: Year, items: Sequence[T]) -> list[T]:
    return year.random.sample(items, len(items))


@contextmanager
def stopped(service: Service) -> Iterator[None]:
    service.stop()
    yield
    service.start()


@contextmanager
def hardware_set(machines: Sequence[Machine], setting: str, value: float) -> Iterator[None]:
    usual = getattr(machines[0].hardware, setting)
    for machine in machines:
        setattr(machine.hardware, setting, value)
    yield
    for machine in machines:
        setattr(machine.hardware, setting, usual)


def cut_power(year: Year, machines: Sequence[Machine]) -> None:
    """The clocks boot behind, and the time server comes last."""
    if (writer := year.installation.writer()) in machines:
        year.crashed_writer = writer
    for machine in machines:
        machine.signal_all(signal.SIGSTOP)
    for machine in machines:
        machine.cut_power()
    pass_time(year.random.uniform(0, MOMENT_S))
    for machine in machines:
        machine.hardware.is_synchronized = False
        machine.hardware.wall_ahead_s -= year.random.choice((120, 7200))
        machine.boot()
    check_business(year)
    set_clocks(year)


def leave(member: Member) -> None:
    member.run("ok-to-stop", "--wait", "10m")
    member.run("leave")
    member.shut_down()


def interrupt(machine: Machine, words: Sequence[str], after_s: float) -> None:
    """Run a command by hand, and press Ctrl-C unless it has ended."""
    process = machine.spawn(words, machine.root / "terminal")
    with suppress(subprocess.TimeoutExpired):
        process.wait(after_s)
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGINT)
        process.wait(DEADLINE_S)


@contextmanager
def frozen(machines: Sequence[Machine]) -> Iterator[None]:
    """Stop the processes and the monotonic clocks of machines for `MOMENT_S`. They go on after the block."""
    for machine in machines:
        machine.signal_all(signal.SIGSTOP)
    pass_time(MOMENT_S)
    yield
    for machine in machines:
        machine.hardware.monotonic_ahead_s -= MOMENT_S
        machine.signal_all(signal.SIGCONT)


def set_clocks(year: Year) -> None:
    for machine in shuffled(year, year.installation.machines):
        machine.hardware.wall_ahead_s = year.installation.true_ahead_s
        machine.hardware.is_synchronized = True
        pass_time(year.random.uniform(0, 0.5))


def pass_days(year: Year, days: int) -> None:
    """Advance the date. The machines that are switched on seem to have slept, at a time without customers."""
    with year.clients.resting():
        await_checks(year, *DATA)
        year.installation.days_passed += days
        for machine in year.installation.machines:
            machine.hardware.slept_s += days * 86400
            machine.hardware.wall_ahead_s += days * 86400
        pass_time(MOMENT_S)


def take_snapshot(machine: Machine) -> None:
    machine.signal_all(signal.SIGSTOP)
    machine.run_program("rsync", "-aHI", "--delete", f"{machine.disk}/", machine.root / "snapshot")
    machine.signal_all(signal.SIGCONT)


def restore_snapshot(machine: Machine) -> None:
    """As on a real disk, the files that still exist keep their inodes."""
    machine.shut_down()
    machine.run_program("rsync", "-aHc", "--inplace", "--delete", f"{machine.root}/snapshot/", machine.disk)
    machine.boot()


def close_shop(server: Member, name: str) -> None:
    """Remove the user, the keyspace and the directory of a shop that has never opened."""
    server.run_program(*server.script("close-shop", "--force", "--erase", name))


def migration(year: Year) -> str:
    """Return a script that adds a column, and rebuilds a table as Django does."""
    return f"""
        BEGIN IMMEDIATE;
        ALTER TABLE sale ADD COLUMN {year.installation.new_name("vat")} REAL NOT NULL DEFAULT 0.19;
        CREATE TABLE new_line (id INTEGER PRIMARY KEY, sale INTEGER REFERENCES sale ON DELETE CASCADE, item TEXT);
        INSERT INTO new_line SELECT * FROM line;
        DROP TABLE line;
        ALTER TABLE new_line RENAME TO line;
        COMMIT;
    """


def run_sqlite(machine: Machine, file: Path, *commands: str) -> None:
    machine.run_program("sqlite3", "-init", "/dev/null", "-bail", file, ".timeout 30000", *commands)


def sender_perhaps_stopped(year: Year, shop: Machine) -> AbstractContextManager[None]:
    return stopped(shop.services["sender"]) if year.random.random() < 0.5 else nullcontext()
