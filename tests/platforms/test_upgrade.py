"""The manual's steps take three members and a shop from the newest release to this version and back, under load.

The machines have a real systemd and pip, and are set up with the recipe of that release, on Debian's older Python.
The first member is the shop's server. The checks of data compare with what the programs of workload.py were told.
"""

import json
import re
import shutil
import tempfile
from collections import Counter
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from peernode.version import VERSION

from ..e2e.harness.old_releases import ROOT
from ..e2e.nat.shops.chain import SCHEMA, Recipe
from ..release import NEWEST, VERSIONS
from ..waiting import DEADLINE_S, wait_until
from .booting import Machine, connect_to_switch
from .downloads import PYTHON, build_wheel
from .namespaces import DEBIAN_PYTHON, FORMER_DEPENDENCIES, debian_root, dependency_wheels
from .shop_chains import (
    AS_TILL,
    INSTALL,
    MAIL,
    SERVER_ADDRESS,
    SHOP_ADDRESS,
    TRIAL,
    Chain,
    source_of,
    tools,
    with_version,
)

__all__ = ["tools"]

OLD = VERSIONS[NEWEST]
ADDRESSES = {"server": SERVER_ADDRESS, "web1": "192.0.2.11", "web2": "192.0.2.12", "box": SHOP_ADDRESS}
STEPS = (ROOT / "docs/operations/upgrading.md").read_text().partition("## Rolling upgrade")[2]
WORKLOAD = "/opt/application/bin/python3 /usr/local/bin/workload.py"
CLIENT_ROLES = ("keys", "stock", "orders", "events")
SITE_UNIT = "peernode-site"
ALERT_AFTER = "3m"
"""The alert's threshold, in place of the recipe's, which is nearly as long as the test."""


class Company:
    """The machines, and what the operator does with them."""

    def __init__(self, machines, wheel):
        *self.members, self.shop = self.machines = machines
        self.server = self.members[0]
        self.chain = Chain(self.server, self.shop, wheel)
        self.versions = dict.fromkeys(machines, OLD)
        self.prices = 0

    def set_up(self, recipe):
        server, shop = self.server, self.shop
        server.write("/usr/local/bin/mail", MAIL)
        server.run("chmod +x /usr/local/bin/mail; touch /var/mail/sent\n" + "\n".join(recipe.commands("Set")))
        server.run(recipe.commands("7")[0].replace("10m", ALERT_AFTER))
        for member in self.members[1:]:
            ticket, name = server.run("peernode invite").split()[-1], member.directory.name
            member.run(
                f"peernode service --install run --name {name} --advertise {ADDRESSES[name]}:7755 --ticket {ticket}"
            )
            member.run("mkdir /srv/shared; peernode service --install files /srv/shared -k shared")
        server.run("peernode keyspace create orders --policy coordinated --voters server,web1,web2")
        server.run("peernode keyspace create stock --policy primary --voters server,web1,web2")
        server.run("sqlite3 /srv/site/site.db 'CREATE TABLE post (name)'")
        for member in self.members:
            member.run(
                f"peernode service --install --unit {SITE_UNIT} sql keep /srv/site/site.db -- {WORKLOAD} site"
            )
            member.run("peernode service --install --unit subscriber subscribe load")
            member.await_output("journalctl -o cat -u subscriber | grep -o ^listening", "listening")
        shop.run(f"useradd till; install -d -o till -m 700 /srv/till; {AS_TILL} '{SCHEMA}'")
        ticket = server.run(*recipe.commands("1")).strip()
        shop.run(recipe.commands("1", 1)[0].replace("TICKET", ticket))
        shop.run(f"systemd-run --unit load-sales --uid till {WORKLOAD} sales")
        for member in self.members:
            for role in CLIENT_ROLES:
                member.run(f"systemd-run --unit load-{role} {WORKLOAD} {role}")

    def change_python(self, machine):
        """Follow the recipe, which installs the running version again."""
        self.chain.share(wheel_of(OLD))
        machine.run(with_version("\n".join(self.chain.recipe.commands("6", 2)), OLD))
        assert machine.run("/opt/peernode/bin/python3 --version").startswith(f"Python {PYTHON}.")

    def upgrade_server(self):
        """Follow the recipe, which restarts all services with one command."""
        self.change_prices()
        self.server.run(command_of_steps("peernode ok-to-stop"))
        commands = "\n".join(self.chain.recipe.commands("6")).replace("SOURCE", wheel_of(VERSION))
        self.server.run("cd /recipe\n" + with_version(commands, VERSION))
        self.versions[self.server] = VERSION

    def switch_member(self, member, version):
        """Follow the steps of a rolling upgrade."""
        self.change_prices()
        name, other = member.directory.name, self.members[self.members.index(member) - 1].directory.name
        member.run(command_of_steps("peernode ok-to-stop"))
        if json.loads(member.run("peernode keyspace primary stock --json"))["primary"] == name:
            handover = command_of_steps("peernode keyspace primary")
            member.run(handover.replace("NAME", "stock").replace("OTHER", other))
        member.run(f"systemctl stop {SITE_UNIT}")
        member.run("systemctl stop peernode")
        if version == VERSION:
            member.run(command_of_steps(f"python{PYTHON} -m venv"))
        member.run(f"/opt/peernode/bin/pip install --force-reinstall {wheel_of(version)}")
        member.run("systemctl start peernode")
        member.await_output(
            "journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID peernode)"
            " | grep -o ^ready",
            "ready",
        )
        member.run(f"systemctl restart {SITE_UNIT} 'peernode-files-*' 'peernode-sql-*'")
        self.versions[member] = version

    def switch_shop(self, version):
        self.server.run(f"/opt/peernode/bin/pip wheel --no-deps -w /srv/shared {wheel_of(version)}")
        self.chain.await_shop(f"cmp {wheel_of(version)} /srv/shared/{Path(wheel_of(version)).name}")
        self.server.await_output("peernode leaf list | grep -o '/srv/shared: equal'", "/srv/shared: equal")
        self.change_prices()
        assert self.chain.upgrade(version) == (0, f"shop17  upgraded to {version}")
        self.chain.await_shop(f"test ! -e {TRIAL}")
        self.versions[self.shop] = version

    def change_prices(self):
        self.prices += 1
        self.server.run(f"echo {self.prices} >/tmp/prices.csv; cp /tmp/prices.csv /srv/shared/")

    def confirmed(self):
        """Return the names that the programs of each machine were told, by the machine and the role."""
        roles = dict.fromkeys(self.members, (*CLIENT_ROLES, "site")) | {self.shop: ("sales",)}
        return {
            (machine, role): set(machine.attempt(f"cat /var/log/confirmed/{role}").stdout.split())
            for machine in self.machines
            for role in roles[machine]
        }

    def check(self):
        """Wait until all programs have done new work, all that they were told is true, and nothing alarms."""
        self.change_prices()
        earlier = self.confirmed()
        await_no_objection(lambda: self._idle_programs(earlier))
        confirmed = self.confirmed()
        await_no_objection(lambda: self._losses(confirmed))
        await_no_objection(self._alarms)
        print(
            *self.versions.values(),
            {role: len(names) for role, names in by_role(confirmed).items()},
            flush=True,
        )

    def check_at_rest(self):
        """Stop the load. The copy then equals the till, and no transaction has taken effect in part."""
        for machine in self.machines:
            machine.run("systemctl stop 'load-*'")
        confirmed = self.confirmed()
        await_no_objection(lambda: self._losses(confirmed))
        digest = self.shop.run(f"{AS_TILL} .dump | sha256sum").strip()
        self.server.await_output("sqlite3 -readonly /srv/tills/shop17.db .dump | sha256sum", digest)
        self.server.await_output("total-sales >/dev/null; echo $?", "0")
        for member in self.members:
            stored = json.loads(member.run(f"{WORKLOAD} stored"))
            assert stored["count"] == [str(len(stored["orders"]))]
        await_no_objection(self._alarms)

    def _idle_programs(self, earlier):
        news = {place: names - earlier[place] for place, names in self.confirmed().items()}
        for (machine, role), names in news.items():
            if not (by_role(news)[role] if role == "site" else names):
                yield f"{role} on {machine.directory.name} makes no progress"

    def _losses(self, confirmed):
        expected = by_role(confirmed)
        for member in self.members:
            if (done := member.attempt(f"{WORKLOAD} stored")).returncode != 0:
                yield done.stderr
                continue
            found = json.loads(done.stdout)
            found["events"] = re.findall(r"^load +(\S+)", member.run("journalctl -o cat -u subscriber"), re.M)
            if member is self.server:
                receipts = "sqlite3 -readonly /srv/tills/shop17.db 'SELECT receipt FROM sale'"
                found["sales"] = member.attempt(receipts).stdout.split()
            for role in found.keys() & expected.keys():
                if missing := expected[role] - set(found[role]):
                    yield f"{member.directory.name} lacks {len(missing)} of {role}, such as {min(missing)}"
                if repeated := [name for name, count in Counter(found[role]).items() if count > 1]:
                    yield f"{member.directory.name} has {len(repeated)} of {role} twice, such as {repeated[0]}"
        for machine in self.machines:
            if machine.attempt("cat /srv/shared/prices.csv").stdout != f"{self.prices}\n":
                yield f"{machine.directory.name} lacks the prices"

    def _alarms(self):
        for machine, version in self.versions.items():
            assert json.loads(machine.run("peernode status --json"))["version"] == version
            commands = [
                "peernode health",
                "systemctl list-units --no-legend | awk '/ (failed|auto-restart) / { print; exit 1 }'",
                "! journalctl -o cat | grep -A 30 Traceback",
                "! ls /srv/site/*.lost-*",
            ]
            if machine is not self.shop:
                commands.append("peernode leaf list --problems 1ms")
            if machine is self.server:
                commands.append("! grep . /var/mail/sent")
                commands.append("peernode request shop --to shop17 true")
                commands.append(f"peernode leaf list | grep -F ' {self.versions[self.shop]} '")
            for command in commands:
                if (done := machine.attempt(command)).returncode != 0:
                    yield f"{machine.directory.name}$ {command}\n{done.stdout}{done.stderr}"


@pytest.fixture
def company(downloads, tools, wheel, work_directory):
    """Yield machines that run the newest release, under load."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work_directory)))
        source = source_of(NEWEST, directory / "source")
        recipe, old_wheel = source / "docs/recipes/shops", build_wheel(source / "dist", source)
        machines = [Machine(directory / name, tools, [debian_root(downloads)]) for name in ADDRESSES]
        for machine in machines:
            stack.callback(machine.kill)
            disk = machine.disk
            (disk / "etc/hosts").write_text(f"127.0.0.1 localhost\n{SERVER_ADDRESS} hub.example.com\n")
            (disk / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
            shutil.copytree(ROOT / "docs/recipes/shops", disk / "recipe")
            shutil.copy(
                Path(__file__).with_name("workload.py"), shutil.copytree(recipe, disk / "usr/local/bin")
            )
            for requirements, python in product(((), FORMER_DEPENDENCIES), (DEBIAN_PYTHON, PYTHON)):
                wheels = dependency_wheels(downloads, *requirements, python=python)
                shutil.copytree(wheels, disk / "wheels", dirs_exist_ok=True)
            for file in (wheel, old_wheel):
                shutil.copy(file, disk / "wheels")
            machine.boot().run("python3 -m venv /opt/peernode\n" + INSTALL.format(version=OLD))
            machine.run(
                "cp -a /opt/peernode /opt/application; mkdir -m 777 /var/log/confirmed; mkdir /srv/site"
            )
        connect_to_switch(dict(zip(machines, ADDRESSES.values(), strict=True)))
        made = Company(machines, wheel)
        made.set_up(Recipe(recipe / "README.md"))
        yield made


@pytest.mark.timeout(3600)
def test_members_and_a_shop_are_upgraded_and_return(company):
    """No step loses anything that a client was told, or leaves an alarm."""
    company.check()
    company.server.run("peernode backup /var/tmp/all.jsonl.gz")
    for machine in (company.server, company.shop):
        company.change_python(machine)
        company.check()
    company.upgrade_server()
    company.check()
    for member in company.members[1:]:
        company.switch_member(member, VERSION)
        company.check()
    for version in (VERSION, OLD):
        company.switch_shop(version)
        company.check()
    for member in company.members:
        company.switch_member(member, OLD)
        company.check()
    company.check_at_rest()


def command_of_steps(start):
    return re.search(f"`({start}[^`]*)`", STEPS)[1]


def wheel_of(version):
    return f"/wheels/peernode-{version}-py3-none-any.whl"


def by_role(confirmed):
    roles = {}
    for (_, role), names in confirmed.items():
        roles.setdefault(role, set()).update(names)
    return roles


def await_no_objection(check):
    """Repeat a check until it yields nothing, and otherwise fail with its last objections."""
    objections = []

    def is_accepted():
        objections[:] = check()
        return not objections

    try:
        wait_until(is_accepted, 4 * DEADLINE_S)
    except AssertionError as failure:
        failure.add_note("\n".join(objections))
        raise
