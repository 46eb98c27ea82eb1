"""What must hold after each event. A check yields its objections, and is repeated until it has none.

The checks of data compare with what the clients were told, and never with the state of another node.
"""

import json
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

from peernode.admin.diagnostics.health import SHORT_DISK
from peernode.cli.leaf_list import all_leaves, member_problems
from peernode.client import PeernodeError

from ...waiting import wait_until
from .clients import PATIENCE_S, Clients, request, switched_on
from .installation import STOCK, Installation, Member
from .machines import Machine
from .till import connect, rows_of

CART_DAYS = 7
"""The TTL of the web shop's carts."""


class Mail(NamedTuple):
    server: str
    site: str
    state: str
    text: str


@dataclass
class Year:
    """An installation, its clients, and what the current event has made true."""

    installation: Installation
    clients: Clients
    random: Random = field(default_factory=Random)
    patience_s: float = PATIENCE_S
    troubled: set[str] = field(default_factory=set)
    """The sites that have had a true problem for longer than the alert's threshold."""
    crashed_writer: Member | None = None

    def mails(self) -> list[Mail]:
        return [Mail(*line.split(" ", 3)) for line in self.installation.inbox.read_text().splitlines()]


Check = Callable[[Year], Iterable[str]]


def await_checks(year: Year, *checks: Check) -> None:
    """Wait until no check objects, and otherwise fail with the last objections."""
    objections: list[str] = []

    def is_accepted() -> bool:
        objections[:] = (
            f"{check.__name__}: {text}" for check in checks for text in objections_of(check, year)
        )
        if objections:
            pass_time(0.4)  # the checks would otherwise slow down the recovery
        return not objections

    try:
        wait_until(is_accepted, year.patience_s)
    except AssertionError:
        if not objections:
            raise
        raise AssertionError("\n".join(objections)) from None


def objections_of(check: Check, year: Year) -> Iterator[str]:
    try:
        yield from check(year)
    except (PeernodeError, sqlite3.Error, OSError) as error:
        yield repr(error)


def pass_time(duration_s: float) -> None:
    """Let a condition last. This never waits for the product."""
    end_s = time.monotonic() + duration_s
    wait_until(lambda: time.monotonic() >= end_s, duration_s + PATIENCE_S)


def differences(place: object, found: Iterable[object], expected: Iterable[object]) -> Iterator[str]:
    found, expected = {*found}, {*expected}
    for verb, items in (("lacks", expected - found), ("should not have", found - expected)):
        if items:
            yield f"{place} {verb} {len(items)}, such as {min(map(repr, items))[:200]}"


# All that clients were told is still true


def orders_and_stock(year: Year) -> Iterator[str]:
    expected = {f"orders/{number}".encode(): b"tea" for number in range(year.clients.orders)}
    expected[b"stock/tea"] = b"%d" % (STOCK - year.clients.orders)
    for member in switched_on(year.installation.members):
        with member.connect() as node:
            found = [(item.key, item.value) for item in node.scan(keyspace="shop")]
        yield from differences(member, found, expected.items())


def keys_and_carts(year: Year) -> Iterator[str]:
    today = year.installation.days_passed
    carts = {key for key, day in year.clients.carts.items() if today - day < CART_DAYS}
    for member in switched_on(year.installation.members):
        with member.connect() as node:
            keys = [(item.key.decode(), item.value.decode()) for item in node.scan("config/")]
            found = {item.key.decode() for item in node.scan("carts/")}
        yield from differences(member, keys, year.clients.keys.items())
        yield from differences(member, found & carts, carts)


def banners(year: Year) -> Iterator[str]:
    expected = {"banner": year.clients.keys.get("config/banner", "Welcome"), "is_current": True}
    for member in switched_on(year.installation.members):
        status, _, body = request(member.webshop_port, "GET", "/")
        if status != 200 or json.loads(body) != expected:
            yield f"the web shop on {member} shows {status} {body}, and not {expected}"


def groups_of_the_site(year: Year) -> Iterator[str]:
    """Each replica has each confirmed group, unless a writer has crashed and saved it."""
    expected = year.clients.groups - {name for file in saved_files(year) for name in groups_in(file)}
    for member in switched_on(year.installation.members):
        yield from differences(member, groups_in(member.site) & expected, expected)


def sales(year: Year) -> Iterator[str]:
    for shop in switched_on(year.installation.shops):
        for server in switched_on(year.installation.servers):
            with closing(connect(f"file:{server.srv}/tills/{shop}.db?mode=ro")) as copy:
                yield from differences(
                    f"{server}'s copy of {shop}", rows_of(copy), shop.till.confirmed_rows()
                )


def prices_and_settings(year: Year) -> Iterator[str]:
    files = year.clients.files
    for machine in switched_on([*year.installation.servers, *year.installation.shops]):
        expected = {path.replace(f"/{machine}/", "/"): content for path, content in files.items()}
        if not isinstance(machine, Member):
            expected = {path: content for path, content in expected.items() if path.count("/") == 1}
        paths = (path for name in ("shared", "private") for path in (machine.srv / name).rglob("*"))
        names = (str(path.relative_to(machine.srv)) for path in paths if path.is_file())
        found = [(name, (machine.srv / name).read_bytes()) for name in names if "/." not in name]
        yield from differences(machine, found, expected.items())


DATA = (orders_and_stock, keys_and_carts, banners, groups_of_the_site, sales, prices_and_settings)


def groups_in(file: Path) -> set[str]:
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as database:
        return {name for (name,) in database.execute("SELECT name FROM auth_group")}


def saved_files(year: Year) -> list[Path]:
    """Return the files in which the writer that has crashed during this event has saved its last commits."""
    files = year.crashed_writer.site.parent.glob("*.lost-*") if year.crashed_writer else ()
    return [file for file in files if not file.name.endswith(("-wal", "-shm", "-journal"))]


def accept_lost_commits(year: Year) -> None:
    """Allow the one exception: `health` names the last commits of a crashed writer, until the operator sees it."""
    for file in saved_files(year):

        def named_by_health(year: Year, file: Path = file) -> Iterator[str]:
            with year.crashed_writer.connect() as node:
                if file.name not in str(report := node.health()):
                    yield f"{file.name} is not in {report}"

        await_checks(year, named_by_health)
    if files := saved_files(year):
        year.clients.groups &= groups_in(year.installation.writer().site)
        year.crashed_writer.run("health", "--seen")
        for file in files:
            file.rename(year.installation.directory / year.installation.new_name("lost"))


# Nothing needs a person


def services(year: Year) -> Iterator[str]:
    for machine in year.installation.machines:
        for service in machine.services.values():
            log = service.log.read_text(errors="replace")
            if not service.is_running:
                yield f"{service.name} on {machine} is not running: {log[-500:]}"
            if "Traceback" in log:
                yield f"{service.name} on {machine} has crashed: {log[log.index('Traceback') :][:2000]}"


def health(year: Year) -> Iterator[str]:
    for machine in year.installation.machines:
        with machine.connect() as node:
            if not (report := node.health())["healthy"]:
                yield f"{machine}: {report['reasons']}"


def short_disks(year: Year) -> Iterator[str]:
    """While all disks are short, `health` says so on each member, and nothing else anywhere."""
    for machine in year.installation.machines:
        with machine.connect() as node:
            reasons = node.health()["reasons"]
        if [SHORT_DISK in reason for reason in reasons] != [True] * isinstance(machine, Member):
            yield f"{machine}: {reasons}"


def problems_of_sites(year: Year) -> Iterator[str]:
    """No site has a problem that the alert would report if it lasted."""
    for server in switched_on(year.installation.servers):
        for site, problems in site_problems(server).items():
            yield f"{server} says of {site}: {problems}"


def site_problems(server: Member) -> dict[str, list[str]]:
    with server.connect() as node:
        sites = [*member_problems(node), *all_leaves(node, with_expected=True)]
    return {
        site.get("user") or site["name"]: site["site_problems"] for site in sites if site["site_problems"]
    }


def alerts(year: Year) -> Iterator[str]:
    """Each server has reported each true problem of another site once, and then its end. It has sent nothing else."""
    for server in year.installation.servers:
        for site in year.troubled - {server.name}:
            states = [mail.state for mail in year.mails() if mail[:2] == (server.name, site)]
            if states != ["problem", "fine"]:
                yield f"{server} has sent {states} about {site}"
    yield from (f"needless: {mail}" for mail in year.mails() if mail.site not in year.troubled)


QUIET = (services, health, problems_of_sites, alerts)


def await_alert(year: Year, machine: Machine) -> None:
    """Wait until each running server has reported a machine that has a true problem."""
    year.troubled.add(machine.name)

    def true_alerts(year: Year) -> Iterator[str]:
        for server in switched_on(year.installation.servers):
            if (server.name, machine.name, "problem") not in {mail[:3] for mail in year.mails()}:
                yield f"{server} has not reported {machine}"

    await_checks(year, true_alerts)


def await_no_blame(year: Year, machine: Machine) -> None:
    """Wait until no site but this one has a problem, unless that problem names this one."""

    def blame(year: Year) -> Iterator[str]:
        for server in year.installation.servers:
            for site, problems in site_problems(server).items():
                if site != machine.name and not all(machine.name in problem for problem in problems):
                    yield f"{server} says of {site}, and not of {machine}: {problems}"

    await_checks(year, blame)


def check_business(year: Year) -> None:
    """Check that nothing is lost, and that new work arrives everywhere, on all machines that are switched on."""
    with year.clients.resting():
        await_checks(year, *DATA)
        year.clients.do_business()
        await_checks(year, *DATA)


def check_recovery(year: Year) -> None:
    """Check all that must hold after an event, and forget the event."""
    check_business(year)
    accept_lost_commits(year)
    await_checks(year, *QUIET)
    year.installation.inbox.write_text("")
    year.troubled.clear()
    year.crashed_writer = None
