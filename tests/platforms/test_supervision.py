"""What `service --install` reports, and what units outlast, under a real systemd."""

import re

from .booted_machines import HUB_ADDRESS, SHOP_ADDRESS, boot, layers, property_of, tools
from .booting import connect

__all__ = ["boot", "layers", "tools"]

TILL = "[Unit]\nAfter=multi-user.target\n[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
SENDER = "sql keep /srv/late/till.db -k till/a --send-only"


def failed_install(machine, words):
    done = machine.attempt(f"peernode service --install {words}")
    return done.returncode, done.stderr


def test_failures_are_shown_and_late_directories_are_awaited(boot):
    """That also holds under the settings of version 0.5. A removed unit leaves nothing behind."""
    machine = boot("hub")
    code, errors = failed_install(machine, "run --leaf")
    assert (code, "needs --ticket" in errors) == (1, True), errors
    machine.run("peernode service --uninstall run; systemctl is-system-running")
    machine.run("peernode service --install run; peernode service --install reply status -- true")
    code, errors = failed_install(machine, "lock leader -- sh -c 'echo no config >&2; exit 3'")
    assert (code, "no config" in errors, "status 3" in errors) == (1, True, True), errors
    machine.run("peernode service --uninstall lock leader -- sh -c 'echo no config >&2; exit 3'")

    assert machine.attempt(f"peernode {SENDER}").returncode == 2
    code, errors = failed_install(machine, SENDER)
    assert (code, "cannot read /srv/late/till.db" in errors) == (1, True), errors
    unit = re.search(r"journalctl -u (\S+)", errors)[1].rstrip(";")
    machine.run(
        f"""sed -i /NotifyAccess/d /etc/systemd/system/{unit}.service; systemctl daemon-reload
        systemctl restart {unit}
        peernode service --install sql keep /srv/tills -k 'till/*' --receive-only"""
    )
    machine.await_output(f"journalctl -u {unit} | grep -o status=75 | uniq", "status=75")
    assert "cannot read /srv/late/till.db" in machine.attempt("peernode health").stdout
    machine.run("mkdir /srv/late /srv/tills; sqlite3 /srv/late/till.db 'create table sale as select 1'")
    machine.await_output("sqlite3 -readonly /srv/tills/a.db 'select count(*) from sale'", "1")
    machine.run(f"peernode service --uninstall {SENDER}; test -z \"$(find /etc/systemd -name '{unit}*')\"")


def test_a_volume_that_failed_at_boot_starts_its_units_later(boot):
    """systemd itself never retries a unit whose requirement has failed."""
    machine = boot("nas")
    mount = "[Unit]\nDefaultDependencies=no\nAssertPathExists=/plugged\n"
    mount += "[Mount]\nWhat=/disk\nWhere=/volume\nOptions=bind\n"
    machine.write("/etc/systemd/system/volume.mount", mount)
    machine.run("touch /plugged; mkdir /disk; systemctl start volume.mount; peernode service --install run")
    unit = machine.run("peernode service --install files /volume/docs -k docs; rm /plugged").strip()
    machine.reboot()
    assert property_of(machine, unit, "ActiveState") == "inactive"
    machine.run("mount --bind /disk /volume; touch /volume/docs/note")
    machine.await_output("peernode ls --keyspace docs | grep -o note | uniq", "note")


def test_a_node_that_waits_to_join_holds_back_nothing(boot):
    """The installation ends, the till starts after a reboot, and the node joins when its server is reachable."""
    hub, shop = boot("hub"), boot("shop")
    ticket = hub.run(
        f"""peernode service --install run --advertise {HUB_ADDRESS}:7755 >&2
        peernode user add shop17 >&2; peernode invite --client --user shop17"""
    ).strip()
    shop.write("/etc/systemd/system/till.service", TILL)
    shop.write("/etc/systemd/system/peernode.service.d/test.conf", "[Service]\nWatchdogSec=3\n")
    shop.run("systemctl enable till")
    code, errors = failed_install(shop, f"--wait 15s run --leaf --ticket {ticket}")
    assert (code, "no member has admitted this node yet" in errors) == (5, True), errors
    shop.reboot()
    shop.await_output("systemctl is-active till", "active")
    connect({hub: HUB_ADDRESS, shop: SHOP_ADDRESS})
    shop.await_output("systemctl show --value -p StatusText peernode | cut -d: -f1", "running")
    assert property_of(shop, "peernode", "NRestarts") == "0"
    assert property_of(shop, "peernode", "WatchdogUSec") == "3s"
