"""The manual's units and those of `peernode service`, under a real systemd as PID 1."""

import json
import re
import shutil
from pathlib import Path

import pytest

from ..e2e.bridges import ledger
from ..e2e.harness.old_releases import ROOT
from .booted_machines import (
    HUB_ADDRESS,
    LUA_CLIENT,
    MANUAL,
    SHOP_ADDRESS,
    boot,
    command_in,
    layers,
    property_of,
    tools,
)
from .booting import connect
from .downloads import PYTHON, pip

__all__ = ["boot", "layers", "tools"]

[SYSTEM_UNIT] = re.findall(r"```ini\n(.*?)```", MANUAL, re.DOTALL)
WEBAPP = ROOT / "docs/recipes/webapp"
CLOCK_PROBE = """[Service]
ExecStartPre=python3 -c "import ctypes as c; assert c.CDLL(None).adjtimex(c.create_string_buffer(512)) >= 0"
"""
"""A drop-in file with which a unit starts only if it may ask whether the clock is synchronized."""


def start_system_unit(machine, *variables):
    machine.write("/etc/systemd/system/peernode.service", SYSTEM_UNIT)
    machine.write("/etc/peernode.env", "\n".join(variables))
    machine.run("chmod 600 /etc/peernode.env; systemctl enable --now peernode")


def install_recipe_file(machine, name):
    """Copy a file of the webapp recipe to the path in its first line, and return its text."""
    text = (WEBAPP / name).read_text()
    machine.write(text.split()[1], text)
    return text


def share_socket(machine):
    machine.run(re.search("First run: (.*)", install_recipe_file(machine, "clients.conf"))[1])


def follow_header(machine, command):
    """Save and enable a printed unit as its first line says, and return its name."""
    unit = machine.run(f"peernode service {command}")
    path, enable = re.match(r"# Save as (\S+), then: (.*)", unit).groups()
    machine.write(path, unit)
    machine.run(enable)
    return Path(path).name


def exposure_of_daemon(machine):
    return float(re.search(r"level for \S+ ([\d.]+)", machine.run("systemd-analyze security peernode"))[1])


def check_lua(machine):
    """Check that a script runs, and does so in the Lua process."""
    assert machine.run("python3 -", input=LUA_CLIENT) == ":5053\n"
    assert "lua" in machine.run("systemctl status --full --lines 0 peernode")


def test_the_system_unit_is_confined_and_works(boot):
    """The manual's unit rates below 3. Its daemon serves all ports and a group, and survives a crash and a reboot."""
    machine = boot("hub")
    share_socket(machine)
    machine.run("useradd --create-home --groups peernode-clients clerk")
    additions = "AmbientCapabilities=CAP_NET_BIND_SERVICE\n"
    machine.write("/etc/systemd/system/peernode.service.d/test.conf", CLOCK_PROBE + additions)
    options = ("REDIS=true", "HTTP=true", "DNS=127.0.0.1:53")
    start_system_unit(machine, *(f"PEERNODE_{option}" for option in options))
    assert exposure_of_daemon(machine) < 3
    check_lua(machine)
    machine.run("sudo -u clerk peernode set tea 3.50; peernode backup ~/backup; peernode doctor")
    machine.run("python3 -c 'from urllib.request import urlopen; urlopen(\"http://127.0.0.1:7750/readyz\")'")
    list_keys = "python3 -c 'from urllib.request import urlopen; urlopen(\"http://127.0.0.1:7750/v1/kv\")'"
    machine.run(f"{list_keys}; sudo -u clerk {list_keys}; sudo -u peernode-daemon {list_keys}")
    assert "Error 401" in machine.attempt(f"sudo -u www-data {list_keys}").stderr

    machine.run("systemctl kill --kill-whom=main --signal=KILL peernode")
    machine.await_output(
        "systemctl show --value -p NRestarts -p SubState peernode | sort | xargs", "1 running"
    )
    machine.reboot()
    assert machine.run("peernode get tea").strip() == "3.50"
    assert machine.run("peernode health") == "healthy\n"


def test_a_running_node_gets_a_fixed_user(boot):
    """The webapp recipe's drop-in file works for a node that already runs as a dynamic user, and keeps its data."""
    machine = boot("hub")
    start_system_unit(machine)
    machine.run("peernode set tea 3.50")
    share_socket(machine)
    machine.run("systemctl daemon-reload; systemctl restart peernode")
    machine.run("useradd --create-home --groups peernode-clients clerk")
    assert machine.run("sudo -u clerk peernode get tea").strip() == "3.50"
    machine.reboot()
    assert machine.run("peernode get tea").strip() == "3.50"


def test_the_webapp_outlives_the_daemons_unit(boot, downloads, wheel):
    """The recipe's shop starts without the daemon, reaches it as another user, and keeps its workers at a stop."""
    machine = boot("hub")
    wheels = downloads.kept(
        "webapp",
        PYTHON,
        lambda target: pip(
            "download",
            "--dest",
            target,
            "--only-binary=:all:",
            f"--python-version={PYTHON}",
            "fastapi",
            "gunicorn",
        ),
    )
    machine.power_off()
    shutil.copytree(wheels, machine.disk / "wheels")
    machine.boot().run(f"python{PYTHON} -m venv /opt/webshop")
    machine.run(f"/opt/webshop/bin/pip install --no-index -f /wheels /wheels/{wheel.name} fastapi gunicorn")
    machine.write("/opt/webshop/webshop.py", (WEBAPP / "webshop.py").read_text())
    install_recipe_file(machine, "webshop.service")
    share_socket(machine)
    home = "python3 -c 'from urllib.request import urlopen; print(urlopen(\"http://127.0.0.1:8000\").read().decode())'"
    processes = "sort /sys/fs/cgroup/system.slice/webshop.service/cgroup.procs"

    machine.run("systemctl enable --now webshop")
    machine.await_output(home, '{"banner":"Welcome","is_current":false}')
    machine.await_output(f"{processes} | wc -l", "5")
    pids = machine.run(processes)
    start_system_unit(machine)
    machine.run("peernode set config/banner Sale")
    machine.await_output(home, '{"banner":"Sale","is_current":true}')
    machine.run("systemctl stop peernode")
    machine.await_output(home, '{"banner":"Sale","is_current":false}')
    machine.run("systemctl start peernode")
    machine.await_output(home, '{"banner":"Sale","is_current":true}')
    assert machine.run(processes) == pids
    machine.reboot()
    machine.await_output(home, '{"banner":"Sale","is_current":true}')


def test_printed_units_work_beside_the_system_unit(boot):
    """Two directories and both `sql` commands find the system's daemon, before and after a reboot."""
    machine = boot("hub")
    start_system_unit(machine)
    machine.run("mkdir -p /srv/a/conf /srv/b/conf")
    for database in ("kept", "synced"):
        machine.run(
            f"sqlite3 /srv/{database}.db 'pragma journal_mode=wal; create table item(id text primary key)'"
        )
    commands = (
        "files /srv/a/conf -k conf",
        "files /srv/b/conf -k conf",
        "sql keep /srv/kept.db -- sh -c 'touch /run/serving; exec sleep infinity'",
        "sql sync /srv/synced.db --table item",
    )
    assert len({follow_header(machine, command) for command in commands}) == len(commands)

    def check_bridges(word):
        machine.run(f"echo {word} >/srv/a/conf/{word}")
        machine.await_output(f"cat /srv/b/conf/{word}", word)
        machine.await_output("ls /run/serving", "/run/serving")
        machine.run(f"sqlite3 -cmd '.timeout 60000' /srv/synced.db \"insert into item values ('{word}')\"")
        machine.await_output(f"peernode ls --keyspace sql | grep -o {word} | uniq", word)

    check_bridges("before")
    machine.reboot()
    check_bridges("after")
    assert "Failed with result" not in machine.run("journalctl --unit 'peernode*'")


def test_the_printed_unit_runs_a_users_node(boot):
    """The manual's two commands make a service of a user's node, with its data in the home directory, and Lua."""
    machine = boot("desk")
    machine.run("useradd --create-home ann; echo 'ann ALL=NOPASSWD: ALL' >/etc/sudoers.d/ann")
    machine.write("/etc/systemd/system/peernode.service.d/test.conf", CLOCK_PROBE)

    def as_user(script):
        return machine.attempt("sudo --login -u ann bash -e", input=script)

    assert "it needs systemd and root" in as_user("peernode service --install run").stderr
    commands = [command_in("Run as a systemd service", start) for start in ("peernode service run", "sudo")]
    done = as_user("\n".join(("export PEERNODE_REDIS=true", *commands, "peernode set tea 3.50")))
    assert done.returncode == 0, done.stderr + machine.journal()
    assert exposure_of_daemon(machine) < 6
    check_lua(machine)
    machine.reboot()
    assert as_user("peernode get tea").stdout.strip() == "3.50"


def test_a_drain_outlasts_the_default_stop_timeout(boot):
    """The command gets SIGTERM after the drain, instead of being killed when systemd's default timeout ends."""
    machine = boot("web")
    machine.write("/etc/systemd/system.conf.d/test.conf", "[Manager]\nDefaultTimeoutStopSec=2s\n")
    machine.write(
        "/srv/serve", "trap 'touch /srv/stopped; exit' TERM; touch /srv/started; sleep infinity & wait"
    )
    machine.run("systemctl daemon-reexec; peernode service --install run")
    unit = follow_header(machine, "register --service web --port 80 --drain 6s -- sh /srv/serve")
    machine.await_output("ls /srv/started", "/srv/started")
    machine.run(f"systemctl stop {unit}; ls /srv/stopped")
    assert property_of(machine, unit, "Result") == "success"


@pytest.mark.parametrize("is_daemon_first", [False, True])
def test_ten_shutdowns_of_a_failover_writer_lose_nothing(boot, is_daemon_first):
    """The printed unit stops before the daemon. In the other order, the daemon extends its own stop timeout."""
    standby, writer = boot("standby"), boot("writer")
    cable = {standby: HUB_ADDRESS, writer: SHOP_ADDRESS}
    connect(cable)
    start_system_unit(standby)
    standby.run("peernode lock first-voter -- true")
    start_system_unit(writer, f"PEERNODE_TICKET={standby.run('peernode invite').strip()}")
    writer.run("sqlite3 /srv/app.db", input=ledger.SCHEMA)

    def await_commits(machine):
        machine.run("rm -f /srv/app.db.told")
        machine.await_output("head -n 3 /srv/app.db.told | wc -l", "3")

    def keep(machine):
        machine.write("/srv/ledger.py", Path(ledger.__file__).read_text())
        return follow_header(
            machine, "sql keep /srv/app.db --ttl 10m -- python3 /srv/ledger.py /srv/app.db 25"
        )

    standby.run("peernode keyspace create sql/app.db --policy coordinated --voters standby")
    unit = keep(writer)
    await_commits(writer)
    keep(standby)
    if is_daemon_first:
        writer.write("/etc/systemd/system/peernode.service.d/test.conf", "[Service]\nTimeoutStopSec=2\n")
        writer.run(
            f"sed -i s/After=peernode/Before=peernode/ /etc/systemd/system/{unit}; systemctl daemon-reload"
        )
    for _ in range(10):
        standby.await_output("peernode sql status | grep -cE 'standby +copy .* (yes|follows)'", "1")
        writer.power_off()
        await_commits(standby)
        told = set((writer.disk / "srv/app.db.told").read_text().split())
        stored = standby.run("sqlite3 -cmd '.timeout 60000' /srv/app.db 'SELECT name FROM entry'")
        assert told - set(stored.split()) == set()
        print(f"the standby has all {len(told)} commits")
        writer.boot()
        connect(cable)
        writer.await_output("peernode sql status | grep -cE 'writer +copy .* (yes|follows)'", "1")
        standby.run(f"systemctl stop {unit}")
        await_commits(writer)
        standby.run(f"systemctl start {unit}")
    assert [machine.run("find /srv -name '*.lost-*'") for machine in cable] == ["", ""]


def test_units_wait_for_a_volume_that_is_mounted_late(boot):
    """Without its volume, the daemon would create another cluster, and `files` would miss its directory."""
    machine = boot("nas")
    mount = "[Unit]\nDefaultDependencies=no\n[Mount]\nWhat=/disk\nWhere=/volume\nOptions=bind\n"
    machine.write("/etc/systemd/system/volume.mount", mount)
    machine.run(
        """mkdir -p '/disk/100% mine'; systemctl start volume.mount
        peernode service --install run --data-dir /volume/node
        peernode service --install files '/volume/100% mine' -k mine
        peernode set tea 3.50"""
    )
    machine.reboot()  # nothing else asks for the mount
    assert machine.run("peernode get tea").strip() == "3.50"
    machine.run("touch '/volume/100% mine/note'")
    machine.await_output("peernode ls --keyspace mine | grep -o note | uniq", "note")


def test_a_shop_is_set_up_with_four_commands(boot):
    """A leaf and its three services start without a network after a reboot or a crash, and hide their ticket."""
    hub, shop = boot("hub"), boot("shop")
    cable = {hub: HUB_ADDRESS, shop: SHOP_ADDRESS}
    connect(cable)
    start_system_unit(hub)
    ticket = hub.run(
        """{
        mkdir /srv/prices; echo 3.50 >/srv/prices/tea
        peernode keyspace create prices --policy manual
        peernode keyspace create till --policy lww
        peernode user add shop17
        peernode user grant shop17 read --keyspace prices
        peernode user grant shop17 write --keyspace till
        peernode user grant shop17 read --topics fleet.
        peernode service --install files /srv/prices -k prices
        peernode service --install sql keep /srv/shop17.db -k till --receive-only
        } >&2
        peernode invite --client --user shop17"""
    ).strip()
    shop.run("mkdir /srv/prices; sqlite3 /srv/till.db 'pragma journal_mode=wal; create table sale(item)'")
    units = shop.run(
        f"""peernode service --install run --leaf --ticket {ticket} --network metered
        peernode service --install files /srv/prices -k prices --receive-only
        peernode service --install sql keep /srv/till.db -k till --send-only
        peernode service --install reply fleet.status -- cat /srv/prices/tea"""
    ).split()

    def sell():
        shop.run("sqlite3 -cmd '.timeout 60000' /srv/till.db 'insert into sale values (1)'")

    def check_exchange(price, sales):
        hub.run(f"echo {price} >/srv/prices/tea")
        shop.await_output("cat /srv/prices/tea", price)
        hub.await_output("sqlite3 -readonly /srv/shop17.db 'select count(*) from sale'", str(sales))
        hub.await_output("peernode request fleet.status --to shop17 | awk 'NR == 1 {print $2}'", price)

    sell()
    check_exchange("3.60", sales=1)
    readable = "systemctl show 'peernode*'; cat /etc/systemd/system/* /proc/[0-9]*/{cmdline,environ}"
    seen = shop.attempt("useradd clerk; sudo -u clerk bash", input=readable, errors="replace").stdout
    assert "--network metered" in seen and ticket not in seen
    assert ticket not in shop.run("journalctl")

    for sales, stop in enumerate((shop.power_off, shop.kill), 2):
        stop()
        shop.boot()
        shop.run(f"for unit in {' '.join(units)}; do systemctl is-active $unit; done; peernode status")
        sell()
        connect(cable)
        check_exchange(f"{sales}.00", sales)
        assert [property_of(shop, unit, "NRestarts") for unit in units] == ["0"] * 4


def test_a_refused_ticket_fails_the_installation(boot):
    """`--install` reports a node that is not admitted, systemd does not retry, and a new ticket repairs it."""
    hub, site = boot("hub"), boot("site")
    connect({hub: HUB_ADDRESS, site: SHOP_ADDRESS})
    hub.run("peernode service --install run")
    revoked = json.loads(hub.run("peernode ticket create --json"))
    hub.run(f"peernode ticket revoke {revoked['id']}")
    done = site.attempt(f"peernode service --install run --ticket {revoked['ticket']}")
    assert (done.returncode, "journalctl -u peernode" in done.stderr) == (1, True)
    assert property_of(site, "peernode", "ActiveState") == "failed"
    site.run(f"peernode service --install run --ticket {hub.run('peernode ticket create')}")
    site.run("peernode set tea 3.50 --acks 1")

    client_ticket = hub.run("peernode invite --client").strip()
    site.run(f"peernode service --install tunnel /run/hub.sock --ticket {client_ticket}")
    site.await_output("peernode get tea --socket /run/hub.sock", "3.50")
