"""Two machines from one SD card: one keeps running, `health` names the fault, and its remedy loses nothing."""

import shutil
import subprocess
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon
from ..harness.nat import Internet
from ..harness.patched_daemon import SAME_INODES, patched

RESTARTS = 4


def findings(daemon: Daemon) -> str:
    with daemon.connect() as client:
        return "\n".join(client.call("node.health")["reasons"])


def put(daemon: Daemon, key: str) -> None:
    with daemon.connect() as client:
        client.put(key, "v")


def keys(daemon: Daemon) -> set[bytes]:
    with daemon.connect() as client:
        return {it.key for it in client.scan()}


def run_of(observer: Daemon, name: str) -> int:
    with observer.connect() as client:
        return next(it["run"] for it in client.members() if it["name"] == name)


class Clone:
    """A second machine with a copy of a stopped node's directory, and with its name."""

    def __init__(self, net: Internet, original: str, machine: str) -> None:
        self.host = net.add_hub(machine) if machine.startswith("hub") else net.add_site_machine(machine)
        home = Path(net.home, "clone")
        self.daemon = Daemon(home, original)
        net.daemons.all.append(self.daemon)
        self.daemon.directory.parent.mkdir(parents=True)
        subprocess.run(["cp", "-a", net[original].directory, self.daemon.directory], check=True)

    def launch(self) -> None:
        self.daemon.launch(listen=None, prefix=(*self.host.prefix, *patched(SAME_INODES)))

    def put_offline(self, key: str) -> None:
        self.host.run(
            "nft 'add table inet off; add chain inet off in { type filter hook input priority 0; policy drop; }'"
        )
        self.launch()
        put(self.daemon.await_ready(), key)
        self.daemon.kill()
        self.host.run("nft delete table inet off")


@pytest.mark.long(except_for=["two-sites"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("members", "machine"),
    [
        pytest.param(("a",), "b", id="two-sites"),
        pytest.param(("a",), "a2", id="one-site"),
        pytest.param(("a", "b2"), "b", id="next-to-another-member"),
        pytest.param(("hub2",), "hub3", id="lan"),
    ],
)
def test_first_machine_stays_and_remedy_keeps_all_writes(
    net: Internet, members: tuple[str, ...], machine: str
) -> None:
    """The clone is restarted whatever its exit code, which covers systemd and Docker."""
    net.start("hub")
    for member in members:
        net.spawn(member, prefix=patched(SAME_INODES))
    net.await_alive()
    hub, first = net["hub"], net[name := members[0]]
    assert first.terminate() == 0
    clone = Clone(net, name, machine)
    clone.put_offline("on the clone")
    net.respawn(name)
    net.await_alive()
    run, logged = run_of(hub, name), len(hub.log.read_text())

    for number in range(RESTARTS):
        clone.launch()
        assert clone.daemon.wait() == 1
        put(first, f"on the first {number}")
    assert clone.daemon.log.read_text().count("data directory is used twice") == RESTARTS
    assert {run_of(net[it], name) for it in net.nodes} == {run}
    assert "member." not in hub.log.read_text()[logged:]
    for daemon in (hub, first):
        assert f"{name} is cloned" in findings(daemon)
        assert "peernode leave" in findings(daemon)

    net.command("--node", name, "leave")
    assert first.wait() == 0
    shutil.move(first.directory, net.home / "former")
    clone.launch()
    net.hosts["new"] = net.hosts[name]
    net.spawn("new")
    written = {b"on the clone", *(b"on the first %d" % it for it in range(RESTARTS))}
    for daemon in (hub, clone.daemon.await_ready(), net["new"].await_ready()):
        wait_until(lambda it=daemon: keys(it) == written, what="the writes of both machines")
        wait_until(lambda it=daemon: not findings(it), what="health")
