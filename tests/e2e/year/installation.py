"""Three members and two shops, set up from the recipes.

Each member runs the web shop, and the Django site under failover. Two of them are also the servers of the shops.
"""

import re
import shlex
import shutil
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random

from ...waiting import wait_until
from ..claims.testbed import await_none
from ..docs.machines import write_program
from ..nat.shops.chain import PAGE, Recipe
from ..redis.servers import free_port
from .machines import Machine, Service
from .till import OWN_FUNCTIONS, SALE, SCHEMA, Till

PROBLEMS_S, AWAY_S = 70, 110
"""The alert's thresholds, in place of the recipe's. A busy leaf may report its progress only once a minute."""
WEBAPP = PAGE.parent.with_name("webapp")
SERVE_WEBSHOP = """
import uvicorn
uvicorn.run("webshop:app", app_dir=sys.argv[1], host="127.0.0.1", port=int(sys.argv[2]), log_level="warning")
"""
CREATE_SITE = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)
browser = Client()
browser.force_login(User.objects.create_superuser("admin"))
print(browser.session.session_key)
"""
WITH_OWN_LOG = ("sh", "-c", 'exec "$@" 2>>../django.log', "sh")
STOCK = 1_000_000


class Member(Machine):
    """A member, with the ports of its daemon and its two applications."""

    def __init__(self, directory: Path, name: str, mutation: str = "") -> None:
        super().__init__(directory, name, mutation)
        self.port, self.webshop_port, self.site_port = free_port(), free_port(), free_port()
        self.site = self.srv / "site/db.sqlite3"

    @property
    def is_server(self) -> bool:
        return self.name.startswith("server")

    @property
    def is_writer(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.site_port)) == 0

    def manage(self, *words: str) -> list[str]:
        """Return a command of the Django project."""
        return [sys.executable, str(self.site.with_name("manage.py")), *words]

    def script(self, name: str, *arguments: str) -> list[str]:
        """Return the command that runs a script of the shops' recipe on this machine's directories."""
        text = PAGE.with_name(name).read_text().replace("/srv", str(self.srv))
        return ["sh", "-c", f'PATH="{self.root}/bin:$PATH"\n{text}', name, *arguments]


class Shop(Machine):
    """A shop's box. Its till starts and stops with it."""

    def __init__(self, directory: Path, name: str, mutation: str = "") -> None:
        super().__init__(directory, name, mutation)
        (self.srv / "till").mkdir()
        self.till = Till(self.srv / "till/till.db", Random(name))

    def boot(self, order: Iterable[str] = ()) -> None:
        self.till.start()
        super().boot(order)

    def shut_down(self) -> None:
        self.till.stop()
        super().shut_down()

    def cut_power(self) -> None:
        super().cut_power()
        self.till.stop(is_crash=True)


class Installation:
    """The machines, and what the operator's inbox has received."""

    def __init__(self, directory: Path, mutation: str) -> None:
        self.directory, self._mutation = directory, mutation
        self.members: list[Member] = []
        self.shops: list[Shop] = []
        self.ever: list[Machine] = []
        """All machines, also those that have been removed."""
        self.inbox = directory / "inbox"
        self.site_session = ""
        self.days_passed = 0
        self._numbers = count(1)

    @property
    def machines(self) -> list[Machine]:
        return [*self.members, *self.shops]

    @property
    def servers(self) -> list[Member]:
        return [member for member in self.members if member.is_server]

    @property
    def true_ahead_s(self) -> int:
        """How far a correct clock of the installation is ahead of the real one."""
        return self.days_passed * 86400

    def writer(self) -> Member:
        return wait_until(lambda: [each for each in self.members if each.is_writer], what="the site")[0]

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def new_machine[MachineT: Machine](self, kind: type[MachineT], prefix: str) -> MachineT:
        machine = kind(self.directory, self.new_name(prefix), self._mutation)
        machine.hardware.wall_ahead_s = self.true_ahead_s
        self.ever.append(machine)
        return machine

    def set_up(self) -> None:
        self.inbox.touch()
        members = [self.add_member(prefix) for prefix in ("server", "server", "web")]
        first = members[0]
        first.run("keyspace", "create", "shop", "--policy", "coordinated")
        first.run("set", "-k", "shop", "stock/tea", STOCK, "--timeout", "1m")
        (self.directory / "site").mkdir()
        first.run_program(sys.executable, "-m", "django", "startproject", "shop", self.directory / "site")
        shutil.copytree(self.directory / "site", first.site.parent)
        self.site_session = first.run_program(*first.manage("shell", "-v0", "-c", CREATE_SITE)).strip()
        self.install_applications(first)
        self.writer()
        for member in members[1:]:
            self.install_applications(member)
        self._add_shop("PRAGMA journal_mode = WAL;" + SCHEMA)
        self._add_shop(SCHEMA + OWN_FUNCTIONS)

    def add_member(self, prefix: str) -> Member:
        """Start a daemon that joins the cluster, or that founds it."""
        member = self.new_machine(Member, prefix)
        if self.members:
            member.variables["PEERNODE_TICKET"] = self.members[0].run("invite").split()[-1]
        start_daemon(member)
        self.members.append(member)
        return member

    def install_applications(self, member: Member) -> None:
        shutil.copytree(self.directory / "site", member.site.parent, dirs_exist_ok=True)
        serve = member.manage("runserver", "--noreload", f"127.0.0.1:{member.site_port}")
        member.install("site", "sql", "keep", str(member.site), "--", *WITH_OWN_LOG, *serve)
        words = [sys.executable, "-c", SERVE_WEBSHOP, str(WEBAPP), str(member.webshop_port)]
        member.services["webshop"] = Service(
            member, "webshop", words, (WEBAPP / "webshop.service").read_text()
        )
        member.services["webshop"].start()
        if member.is_server:
            self._install_server(member)

    def _install_server(self, server: Member) -> None:
        for name in ("shared", "private", "tills", "closed"):
            (server.srv / name).mkdir()
        if server is self.members[0]:
            (server.srv / "private/.keep").touch()
        mail = server.root / "mail"
        write_program(mail, f'#!/bin/sh\necho "{server} $2 $(cat)" >>{self.inbox}\n')
        [alert] = Recipe().commands("7")
        alert = re.sub(r"--problems \S+", f"--problems {PROBLEMS_S}s", alert.replace("\\\n", ""))
        alert = re.sub(r"--away \S+", f"--away {AWAY_S}s", alert)
        assert alert.count("| mail ") == 1
        commands = [*Recipe().commands("Set"), alert.replace("| mail ", f"| {mail} ")]
        _, *bridges = services_in(commands, server)
        for name, words in zip(("shared", "private", "collector", "alert"), bridges, strict=True):
            server.install(name, *words)

    def _add_shop(self, schema: str) -> None:
        shop, server = self.new_machine(Shop, "shop"), self.servers[0]
        shop.till.start()
        shop.till.execute(schema)
        shop.till.work(*[SALE] * 30)
        shop.variables["PEERNODE_TICKET"] = server.run_program(*server.script("add-shop", shop.name)).strip()
        script = PAGE.with_name("join-shop").read_text().replace('--ticket "$ticket"', "")
        script = script.replace("$name", shop.name).replace("$till", "/srv/till/till.db")
        daemon, *bridges = services_in(script.splitlines(), shop)
        shop.install("daemon", *daemon)
        await_ready(shop)
        for name, words in zip(("shared", "private", "responder", "sender"), bridges, strict=True):
            shop.install(name, *words)
        self.shops.append(shop)

    def supervise(self) -> None:
        for machine in [*self.ever]:
            for service in [*machine.services.values()]:
                service.supervise()


def services_in(commands: Iterable[str], machine: Machine) -> list[list[str]]:
    """Return the arguments of each `peernode service --install` among a recipe's commands."""
    found = (re.match(r"\s*peernode service --install (.*)", command, re.DOTALL) for command in commands)
    return [shlex.split(match[1].replace("/srv", str(machine.srv))) for match in found if match]


def start_daemon(member: Member) -> None:
    address = f"127.0.0.1:{member.port}"
    member.install("daemon", "run", "--name", member.name, "--listen", address, "--advertise", address)
    await_ready(member)


def await_ready(machine: Machine, earlier: int = 0) -> None:
    """Wait for the daemon's `ready` line, after it has printed `earlier` ones."""
    log = machine.services["daemon"].log
    await_none(
        lambda: ready_lines(machine) <= earlier and (log.read_text() or "no log"), f"{machine} to start"
    )


def ready_lines(machine: Machine) -> int:
    return len(re.findall(r"^ready ", machine.services["daemon"].log.read_text(), re.MULTILINE))


@contextmanager
def repeating(*actions: Callable[[], None], interval_s: float) -> Iterator[None]:
    """Repeat each action in a thread of its own during the block. An error of one is raised after the block."""
    is_over = threading.Event()

    def repeat(action: Callable[[], None]) -> None:
        while not is_over.wait(interval_s):
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            is_over.set()
    for thread in threads:
        thread.result()


@contextmanager
def installation_in(directory: Path, mutation: str = "") -> Iterator[Installation]:
    """Yield a running installation. Each of its Python programs first runs the code `mutation`."""
    installation = Installation(directory, mutation)
    try:
        with repeating(installation.supervise, interval_s=0.2):
            installation.set_up()
            yield installation
    finally:
        for machine in installation.ever:
            machine.cut_power()
            if isinstance(machine, Shop):
                machine.till.close()
