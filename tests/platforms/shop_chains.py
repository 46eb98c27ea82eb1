"""A server and a shop of the recipe under a real systemd, and the disks from which they boot."""

import re
import shutil
import zipfile
from pathlib import Path

import pytest

from peernode.version import VERSION

from ..e2e.harness.old_releases import NoHistory, extract_commit, skip
from ..e2e.nat.shops.chain import Recipe
from ..waiting import DEADLINE_S, wait_until
from .booting import Machine, connect
from .downloads import PYTHON
from .namespaces import FORMER_DEPENDENCIES, debian_root, dependency_wheels, unpacked

SERVER_ADDRESS, SHOP_ADDRESS = "192.0.2.1", "192.0.2.2"
INSTALL = """/opt/peernode/bin/pip install -q --no-index --find-links /wheels peernode=={version}
ln -s /opt/peernode/bin/peernode /usr/local/bin/
sync -f /opt"""
AS_TILL = "runuser -u till -- sqlite3 -cmd '.timeout 60000' /srv/till/till.db"
SALES = "'SELECT count(*), sum(id * total) FROM sale'"
MAIL = '#!/bin/sh\necho "$2: $(cat)" >>/var/mail/sent\n'
TRIAL = "/opt/peernode.d/trial"


class Chain:
    """A server, and the shop `shop17`."""

    def __init__(self, server, shop, wheel):
        self.server, self.shop, self._wheel, self.recipe = server, shop, wheel, Recipe()

    def connect(self):
        connect({self.server: SERVER_ADDRESS, self.shop: SHOP_ADDRESS})

    def cut_power(self):
        self.shop.cut_power()
        self.shop.power_on()
        self.connect()

    def publish(self, version, fault=""):
        """Send the shop this checkout's wheel under another version. The code `fault` runs before each command."""
        path = self._wheel.with_name(self._wheel.name.replace(VERSION, version))
        with (
            zipfile.ZipFile(self._wheel) as source,
            zipfile.ZipFile(Path(f"/proc/{self.server.init}/root", "wheels", path.name), "w") as target,
        ):
            for name in source.namelist():
                data = source.read(name)
                if name == "peernode/version.py" or ".dist-info/" in name:
                    data = data.replace(VERSION.encode(), version.encode())
                if name == "peernode/__init__.py":
                    data += f"\nimport sys, time\n{fault}\n".encode()
                target.writestr(name.replace(VERSION, version), data)
        self.share(f"/wheels/{path.name}")

    def share(self, file):
        digest = self.server.run(f"cp {file} /srv/shared/; sha256sum <{file}").strip()
        self.shop.await_output(f"sha256sum </srv/shared/{Path(file).name}", digest)

    def upgrade(self, version, seconds=""):
        """Run the page's command, and return its exit code and output."""
        done = self.server.attempt(self.upgrade_command(version, seconds))
        return done.returncode, done.stdout.strip()

    def upgrade_command(self, version, seconds=""):
        [command] = self.recipe.commands("6", 1)
        return with_version(command, version).replace(".whl", f".whl {seconds}")

    def sell(self):
        self.shop.run(
            f"{AS_TILL} 'PRAGMA synchronous=EXTRA; INSERT INTO sale (total) VALUES (abs(random() % 999))'"
        )

    def await_shop(self, condition):
        wait_until(lambda: self.shop.attempt(condition).returncode == 0, 4 * DEADLINE_S, condition)

    def check(self, version):
        """Wait for the end of any upgrade. Only `version` is then left, and it sends all sales and answers."""
        self.sell()
        self.await_shop(f"test ! -e {TRIAL}")
        self.sell()
        sales = self.shop.run(f"{AS_TILL} {SALES}").strip()
        self.server.await_output(f"sqlite3 -readonly /srv/tills/shop17.db {SALES}", sales)
        self.server.await_output(
            "peernode request shop --to shop17 'peernode version' | cut -d' ' -f4", version
        )
        self.server.await_output(f"peernode leaf list | grep -oF ' {version} '", version)
        self.await_shop("peernode health && peernode ok-to-stop")


@pytest.fixture(scope="module")
def tools(downloads):
    return unpacked(downloads, "systemd-container")


@pytest.fixture(scope="module")
def layers(downloads, tools, work_directory):
    """Return the layers of a disk whose /opt/peernode has only the dependencies, also those of 1.0."""
    root, wheels = debian_root(downloads), dependency_wheels(downloads)
    former = dependency_wheels(downloads, *FORMER_DEPENDENCIES)

    def install(target):
        machine = Machine(work_directory / "dependencies", tools, [root])
        shutil.copytree(former, shutil.copytree(wheels, machine.disk / "wheels"), dirs_exist_ok=True)
        try:
            machine.boot().run(
                f"python{PYTHON} -m venv /opt/peernode; /opt/peernode/bin/pip install --no-index /wheels/*"
            )
        finally:
            machine.kill()
        target.mkdir()
        shutil.move(machine.disk / "opt", target)

    return [downloads.kept("dependencies", (root.name, wheels.name, former.name), install), root]


def with_version(commands, version):
    """Replace the version of the wheel that the page uses as its example."""
    return re.sub(r"peernode-[^-]+-py3", f"peernode-{version}-py3", commands)


def source_of(commit, directory):
    """Extract a release into a directory, and return that."""
    try:
        extract_commit(commit, directory, ".", ":!tests")
    except NoHistory as missing:
        skip(missing)
    return directory
