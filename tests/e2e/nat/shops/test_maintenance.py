"""Follows the recipe's words on a test of a backup, and on an upgrade of the distribution."""

import os
import re
import shlex
import site
import sqlite3
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

from peernode.client import Client

from ....waiting import DEADLINE_S, wait_until
from ...docs.machines import write_program
from ...harness.daemons import environment
from .chain import PAGE, PROGRAMS, Chain, Recipe


@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.timeout(300)
def test_a_backup_is_tested_beside_the_running_server(chain: Chain, servers: int) -> None:
    """The test counts the sales of the backup, disturbs no service, and fails for a damaged or incomplete backup."""
    server, shop = chain.server, chain.add_shop("shop17", sales=10)
    if servers == 2:
        chain.add_server()
    chain.await_sales(shop)
    server.run(*chain.recipe.commands("Back"))
    shop.sell(3)
    chain.await_sales(shop)
    services = server.services()

    assert server.run(*chain.recipe.commands("Test")) == "shop17: 10 sales\n"
    shop.sell(1)
    chain.await_sales(shop)
    assert (server.services(), server.run("peernode members").count(" alive ")) == (services, servers)
    for box in (server, shop):
        wait_until(lambda box=box: box.attempt("peernode health").returncode == 0, what="health")

    server.run("add-shop shop18", "systemctl start backup-server")
    done = server.attempt(*chain.recipe.commands("Test"))
    assert (done.returncode, done.stdout, done.stderr[:8]) == (8, "shop17: 14 sales\n", "shop18: ")
    server.run("truncate -s -100 /srv/backups/latest/server.tar.gz")
    server.run(*chain.recipe.commands("Test"), code=1)


def test_a_backup_is_tested_without_the_collations_of_its_till(tmp_path: Path) -> None:
    """SQLite counts rows in the smallest index, which only the till may be able to open."""
    with closing(sqlite3.connect(tmp_path / "till.db")) as till:
        till.create_collation("own", lambda left, right: 0)
        till.executescript("CREATE TABLE sale (item, total); CREATE INDEX by_item ON sale (item COLLATE own)")
    [query] = re.findall("'(SELECT .* FROM sale.*)'", PAGE.with_name("test-backup").read_text())
    with closing(sqlite3.connect(tmp_path / "till.db")) as copy:
        assert copy.execute(query).fetchall() == [(0,)]


def write_wheel(file: Path) -> None:
    """Write a wheel that makes the packages of this test visible, so that pip needs no network."""
    info = "peernode-1.0.0.dist-info"
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.writestr("peernode.pth", f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n")
        wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: peernode\nVersion: 1.0.0\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.timeout(300)
def test_a_node_survives_a_new_python(tmp_path: Path) -> None:
    """The installation is a link, as after `upgrade-shop`, and has its packages where only the old Python looks."""
    for directory in ("bin", "units", "srv/shared", "opt/peernode.d"):
        (tmp_path / directory).mkdir(parents=True)
    programs = PROGRAMS | {"python3.15": f'exec {shlex.quote(sys.executable)} "$@"'}
    for name in ("systemctl", "sync", "python3.15"):
        write_program(tmp_path / "bin" / name, f"#!/bin/sh\nroot={tmp_path}\n{programs[name]}\n")
    write_wheel(tmp_path / "srv/shared/peernode-1.0.0-py3-none-any.whl")
    variables = {
        "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
        "PIP_NO_INDEX": "1",
        "PYTHONPATH": "",
        "TMPDIR": str(tmp_path),
    }

    def run(*commands: str) -> int:
        script = "\n".join(commands).replace("/opt/", f"{tmp_path}/opt/").replace("/srv/", f"{tmp_path}/srv/")
        return subprocess.call(["sh", "-ec", script], env=environment(tmp_path) | variables, cwd=tmp_path)

    steps, socket = Recipe().commands("6", 2), tmp_path / "sock"
    service = f"service run --name server --listen 127.0.0.1:0 --socket {socket} >units/peernode.service"
    restart = steps[-1].rpartition("&& ")[2]
    try:
        assert run(*steps) == 0
        assert run(f"/opt/peernode/bin/python3 -Pm peernode {service}", restart) == 0
        with Client(socket, timeout_s=DEADLINE_S) as node:
            node.put("price", "3")
            identity = node.status()["id"]
        link = "mv /opt/peernode /opt/peernode.d/a; ln -s /opt/peernode.d/a /opt/peernode"
        assert run(link, "mv /opt/peernode/lib/python3.* /opt/peernode/lib/python3.0") == 0
        assert run(restart) == 1
        assert run(*steps) == 0
        with Client(socket, timeout_s=DEADLINE_S) as node:
            assert (node.status()["id"], node.get("price").value) == (identity, b"3")
    finally:
        run("systemctl power-cut")
