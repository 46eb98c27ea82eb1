"""The machines of the recipe, and its commands as the page has them.

Each machine has a network namespace, and private mounts over /etc/hosts, /etc/systemd/system and /srv, so the
recipe's scripts run unchanged. These programs are stand-ins: `systemctl` (see systemctl.py), `mail`, which appends
its subject to a file, `systemd-run`, and `pip`, which makes a dummy wheel and installs nothing. A power cut kills
processes, but does not lose unsynced writes. tests/platforms/test_shops.py has the real programs and real power cuts.
"""

import os
import re
import shlex
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

from peernode.bridges.main_loop import survey_reports
from peernode.cli.commands.leaf import confirm_equality, leaf_row
from peernode.cli.leaf_list import all_leaves
from peernode.client import Client

from ....waiting import DEADLINE_S, wait_until
from ...docs.examples import ROOT
from ...docs.machines import explained, write_program
from ...harness.daemons import environment
from ...harness.nat import Internet, Router
from ...harness.network_namespaces import Host

PAGE = ROOT / "docs/recipes/shops/README.md"
SERVER_PAGE = PAGE.with_name("server.md")
PROGRAMS = {
    "peernode": f'exec {shlex.quote(sys.executable)} -P -m peernode "$@"',
    "systemctl": f"exec {shlex.join([sys.executable, '-IS', str(Path(__file__).with_name('systemctl.py'))])}"
    ' "$root/units" "$@"',
    "mail": 'cat >/dev/null; echo "$2" >>"$root/mail"',
    "systemd-run": 'shift 3; setsid -f sh -c \'sleep 2; exec "$@"\' sh "$@" >/dev/null 2>&1',
    "sync": "",
    "pip": """case $1 in
        wheel) head -c 1500000 /dev/urandom >"$4/peernode-1.0.0-py3-none-any.whl" ;;
        install) for wheel; do :; done; cp "$wheel" "$root/opt/installed" ;;
    esac""",
}
MOUNTS = (
    'mount -n --bind "$1" /etc/hosts && mount -n --bind units /etc/systemd/system && mount -n --bind srv /srv '
    '&& { [ ! -d /srv/backups ] || mount -n --bind /srv/backups /srv/backups; } && exec sh -ec "$2"'
)
SCHEMA = """
    CREATE TABLE sale (id INTEGER PRIMARY KEY AUTOINCREMENT, receipt, at, total);
    CREATE INDEX sale_at ON sale (at);
    CREATE TABLE line (sale, item, cents);
    CREATE INDEX line_sale ON line (sale);
"""


class Recipe:
    """The commands of the pages' `sh` blocks, by the first word of their heading."""

    def __init__(self, *pages: Path) -> None:
        self._blocks: dict[str, list[str]] = {}
        for page in pages or (PAGE, SERVER_PAGE):
            for section in page.read_text().split("\n## ")[1:]:
                blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
                self._blocks[section.split()[0].rstrip(".")] = blocks

    def commands(self, step: str, block: int = 0) -> list[str]:
        """Return the commands of a block. One continues while a quote is open, or a line ends in a backslash."""
        commands, pending = [], ""
        for line in self._blocks[step][block].splitlines()[1:]:
            pending += line
            try:
                shlex.split(pending)
            except ValueError:
                pending += "\n"
            else:
                commands.append(pending)
                pending = ""
        return commands

    def all_commands(self) -> set[str]:
        blocks = ((step, index) for step, found in self._blocks.items() for index in range(len(found)))
        return {command for step, index in blocks for command in self.commands(step, index)}


class Box:
    """One machine, with a root shell."""

    def __init__(self, chain: Chain, host: Host, name: str, router: Router | None = None) -> None:
        self.host, self.name, self.router, self._chain = host, name, router, chain
        self.root = chain.directory / str(len(chain.boxes))
        self.srv, self.till = self.root / "srv", self.root / "srv/till/till.db"
        for directory in ("bin", "units", "srv/backups", "opt"):
            (self.root / directory).mkdir(parents=True)
        for program, text in PROGRAMS.items():
            write_program(self.root / "bin" / program, f"#!/bin/sh\nroot={self.root}\n{text}\n")
        chain.boxes.append(self)

    def run(self, *commands: str, code: int = 0, replacing: dict[str, str] | None = None) -> str:
        """Run commands that must exit with `code`, and return the standard output of the last one."""
        for command in commands:
            done = self.attempt(command, replacing)
            assert done.returncode == code, f"{self.name}$ {command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def attempt(
        self, command: str, replacing: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        self._chain.used.add(command)
        for old, new in (replacing or {}).items():
            command = command.replace(old, new)
        command = command.replace("/opt/peernode/bin/", "")
        variables = {"HOME": str(self.root), "PATH": f"{self.root}/bin:{PAGE.parent}:{os.environ['PATH']}"}
        return subprocess.run(
            [*self.host.prefix, "sh", "-c", MOUNTS, "sh", self._chain.hosts_file, command],
            cwd=self.root,
            env=environment(self.root / "home") | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE_S,
            check=False,
        )

    def services(self) -> dict[str, int]:
        """Return the process id of each unit, or 0 if it is not running."""
        return {name: int(pid) for name, pid in map(str.split, self.run("systemctl list").splitlines())}

    def disconnect(self) -> None:
        """Make the shop's router drop all packets, so that neither end is told."""
        self.router.run("nft insert rule ip router through drop")

    def reconnect(self) -> None:
        self.router.run(
            "nft 'flush chain ip router through; add rule ip router through ct state established,related accept; "
            "add rule ip router through iifname != eth0 ct state new accept'"
        )

    def total(self) -> int:
        return query(self.till, "SELECT sum(total) FROM sale")[0][0]

    def sell(self, count: int) -> None:
        """Commit sales of three items each, in one transaction."""
        random = self._chain.random
        with closing(sqlite3.connect(self.till, timeout=DEADLINE_S)) as till, till:
            for _ in range(count):
                lines = [(random.randrange(2000), random.randrange(5000)) for _ in range(3)]
                sale = till.execute(
                    "INSERT INTO sale VALUES (NULL, ?, strftime('%Y-%m-%d %H:%M:%f'), ?)",
                    (random.randbytes(16).hex(), sum(cents for _, cents in lines)),
                )
                till.executemany("INSERT INTO line VALUES (?, ?, ?)", [(sale.lastrowid, *it) for it in lines])


class Chain:
    """A server that is set up as the page says, and its shops."""

    def __init__(self, net: Internet, directory: Path) -> None:
        self.net, self.directory, self.recipe, self.random = net, directory, Recipe(), Random(1)
        self.hosts_file = directory / "hosts"
        self.boxes: list[Box] = []
        self.used: set[str] = set()
        self.server = Box(self, net.add_hub("hub"), "server")
        self.point_name_at(self.server)

    def point_name_at(self, server: Box) -> None:
        self.hosts_file.write_text(f"127.0.0.1 localhost\n{server.host.address} hub.example.com\n")

    def add_server(self) -> Box:
        """Follow the steps for a second server."""
        second = Box(self, self.net.add_hub("hub3"), "server2")
        with self.hosts_file.open("a") as hosts:
            hosts.write(f"{second.host.address} hub2.example.com\n")
        ticket = self.server.run(*self.recipe.commands("Add")).split()[-1]
        second.run(*self.recipe.commands("Add", 1), replacing={"TICKET": ticket})
        return second

    def new_box(self, name: str) -> Box:
        """Return a machine behind a router of its own."""
        site = f"site{len(self.boxes)}x"
        return Box(self, self.net.add_site_machine(site), name, self.net.routers[site])

    def add_shop(self, name: str, sales: int) -> Box:
        """Follow step 1 for a shop whose till has this many sales already."""
        shop = self.new_shop(name, sales)
        ticket = self.server.run(*self.recipe.commands("1"), replacing={"shop17": name}).strip()
        shop.run(*self.recipe.commands("1", 1), replacing={"shop17": name, "TICKET": ticket})
        return shop

    def new_shop(self, name: str, sales: int) -> Box:
        """Return a machine that has a till, and has not joined."""
        shop = self.new_box(name)
        shop.till.parent.mkdir()
        with closing(sqlite3.connect(shop.till)) as till:
            till.executescript(SCHEMA)
        shop.sell(sales)
        return shop

    def push_prices(self, text: str) -> None:
        (self.server.root / "prices.csv").write_text(text)
        self.server.run(self.recipe.commands("2")[0])

    def await_listing(self, shop: Box, *texts: str) -> str:
        """Wait until the shop's line in `leaf list` has these texts, and return it. Polling runs no command."""
        with Client(self.server.root / f"home/dev/{self.server.name}/sock", timeout_s=DEADLINE_S) as node:

            def is_listed() -> bool:
                reports = survey_reports(node, "files")[0]
                confirm_equality(
                    node, leaves := [it for it in all_leaves(node) if it["user"] == shop.name], reports
                )
                line = " ".join(leaf_row(leaves[0], 0)) if leaves else ""
                return all(it in line for it in texts)

            with explained(lambda: str(list(all_leaves(node)))):
                wait_until(is_listed, 2 * DEADLINE_S, f"{texts} in the list")
        lines = self.server.run(self.recipe.commands("2")[1]).splitlines()
        return next(it for it in lines if it.startswith(f"{shop.name} "))

    def copy_of(self, shop: Box) -> Path:
        return self.server.srv / f"tills/{shop.name}.db"

    def await_sales(self, shop: Box) -> None:
        """Wait until the server's copy has exactly the sales of the till."""
        expected = query(shop.till, "SELECT * FROM sale")
        wait_until(
            lambda: query(self.copy_of(shop), "SELECT * FROM sale") == expected, 2 * DEADLINE_S, "the sales"
        )

    def await_total(self, total: float, *doubts: str) -> None:
        """Wait until `total-sales` prints this total, and has exactly these lines about shops."""
        expected, seen = (8 if doubts else 0, f"{total:.2f}\n", [*doubts]), []

        def is_printed() -> bool:
            done = self.server.attempt(self.recipe.commands("4")[1])
            seen.append((done.returncode, done.stdout, done.stderr.splitlines()))
            return seen[-1] == expected

        with explained(lambda: f"{seen[-1:]} is not {expected}"):
            wait_until(is_printed, 2 * DEADLINE_S, "the total")

    def mail(self) -> list[str]:
        return text_of(self.server.root / "mail").splitlines()


@contextmanager
def chain_in(net: Internet, directory: Path, *, is_set_up: bool = True) -> Iterator[Chain]:
    """Yield a chain without shops. At the end, kill all services. Their logs stay beside their units."""
    chain = Chain(net, directory)
    try:
        if is_set_up:
            chain.server.run(*chain.recipe.commands("Set"))
        yield chain
    finally:
        for box in chain.boxes:
            box.attempt("systemctl power-cut")


def query(database: Path, sql: str) -> list[tuple] | None:
    """Return the rows of a query, or None if the database or its table does not exist yet."""
    with (
        suppress(sqlite3.OperationalError),
        closing(sqlite3.connect(f"file:{database}?mode=rw", uri=True, timeout=DEADLINE_S)) as opened,
    ):
        return opened.execute(sql).fetchall()
    return None


def text_of(file: Path) -> str:
    with suppress(FileNotFoundError):
        return file.read_text()
    return ""
