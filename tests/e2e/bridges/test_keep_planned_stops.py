"""A planned stop of a failover writer's machine loses no commit, and `health` names what a crash has lost."""

import signal
import sqlite3
from functools import partial

import pytest

from peernode.bridges.sql_keep.shared.preconditions import sidecar_path

from ...release import NEWEST
from ...release.released import released, released_code
from ...waiting import wait_until
from ..access.users import add_user
from ..harness.patched_daemon import patched
from .keep import saved, write
from .kept_ledgers import KeptLedger, entries_of
from .running import wait_for_value

TEN_TIMES = pytest.mark.parametrize(
    "repetition", [0, *(pytest.param(number, marks=pytest.mark.long) for number in range(1, 10))]
)


def waiting_for(wait_s):
    """Return a prefix for a daemon that waits this long for its writers."""
    return patched(f"from peernode import limits\nlimits.WRITER_HANDOVER_S = {wait_s}")


@pytest.fixture
def keep(daemons, monkeypatch):
    """Yield a function that starts a `KeptLedger`, and waits until it is the writer or has a copy."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    started = []

    def start(daemon, name="app.db", **options):
        is_first = all(other.path.name != name for other in started)
        started.append(kept := KeptLedger(daemon, name, is_first=is_first, **options))
        kept.bridge.wait_for_output(
            f"{daemon.name} writes" if is_first or "options" in options else "standby with"
        )
        if is_first and options.get("has_command", True):
            kept.await_commits()
        with daemon.connect() as node:
            for keyspace in ("locks", f"sql/{name}"):
                wait_for_value(partial(count_voters, node, keyspace), len(daemons.all))
        return kept

    yield start
    for kept in started:
        kept.bridge.kill()
        print(kept.bridge.log.read_text())  # shown if the test has failed


def count_voters(node, keyspace):
    return len(node.keyspace(keyspace)["voters"])


def start_three(daemons, **how):
    """Start three members, and return the first two. `how` applies to the first."""
    first = daemons("a").start(**how)
    second, _ = (daemons(name).start("--seed", first.address) for name in "bc")
    daemons.await_links()
    return first, second


def check_takeover(writer, standby):
    """Check that the application has moved to the standby, with all its commits."""
    assert not writer.is_application_running
    standby.await_commits()
    assert writer.told - standby.stored == set()


def check_return(writer, standby):
    """Start the old writer's daemon, and its bridge if that was stopped. Check that it follows without a trace."""
    writer.daemon.start(listen=writer.daemon.address)
    if writer.bridge.process.returncode == 0:
        writer.bridge.start()
    writer.await_entries_of(standby)
    assert (writer.starts, saved(writer.daemon.home)) == (1, [])
    with writer.daemon.connect() as node:
        wait_until(lambda: node.health()["healthy"], what="health")


@TEN_TIMES
def test_sigterm_to_the_daemon_loses_nothing(daemons, keep, repetition):
    """`ok-to-stop` warns of the restart on the writer only, and `sql keep` stays running as a standby."""
    writer, standby = map(keep, start_three(daemons))
    checks = [daemons.command("ok-to-stop", "--wait", "20s", "--node", name) for name in "ab"]
    assert writer.daemon.terminate() == 0
    check_takeover(writer, standby)
    check_return(writer, standby)
    warnings = [(check.returncode, "restarts the application" in check.stdout) for check in checks]
    assert warnings == [(0, True), (0, False)]


@TEN_TIMES
def test_leave_loses_nothing(daemons, keep, repetition):
    """The application moves before the node leaves."""
    writer, standby = map(keep, start_three(daemons))
    done = daemons.command("leave", "--node", "a")
    assert done.returncode == 0, done.stderr
    assert writer.daemon.wait() == 0
    check_takeover(writer, standby)


@TEN_TIMES
def test_the_manuals_upgrade_loses_nothing(daemons, keep, tmp_path_factory, repetition):
    """The steps of "Rolling upgrade" are safe on a writer that runs the last release."""
    with released(released_code(NEWEST, tmp_path_factory)):
        writer, standby = map(keep, start_three(daemons))
        assert daemons.command("ok-to-stop", "--wait", "20s", "--node", "a").returncode == 0
    assert writer.bridge.stop() == 0
    assert writer.daemon.terminate() == 0
    check_takeover(writer, standby)
    check_return(writer, standby)


def test_stopping_the_daemon_and_its_writers_at_once_loses_nothing(daemons, keep):
    """The daemon waits for each of two databases, of which only one `sql keep` gets a signal too."""
    machines = start_three(daemons)
    pairs = [[keep(daemon, name, last_commits="15") for daemon in machines] for name in ("one.db", "two.db")]
    pairs[0][0].bridge.process.terminate()
    assert machines[0].terminate() == 0
    for writer, standby in pairs:
        check_takeover(writer, standby)


@pytest.mark.parametrize(
    "order", ["at once", "writer last", "witness ends the majority", "metered writer last"]
)
def test_stopping_all_machines_loses_nothing(daemons, keep, order):
    """The voter that ends the majority waits for the writer, so the others can return without the writer."""
    first = daemons("a").start(*(["--network", "metered"] if "metered" in order else []))
    second = daemons("b").start("--seed", first.address)
    options = ["--witness"] if "witness" in order else []
    third = daemons("c").start("--seed", first.address, *options)
    writer, standby = (keep(daemon, ttl="10s", last_commits="15") for daemon in (first, second))
    if order == "at once":
        for daemon in daemons.all:
            daemon.process.terminate()
        assert [daemon.wait() for daemon in daemons.all] == [0, 0, 0]
    else:
        assert (standby.bridge.stop(), second.terminate()) == (0, 0)
        writer.await_commits()
        assert writer.starts == 1
        assert third.terminate() == 0
        assert not writer.is_application_running
        assert first.terminate() == 0
        standby.bridge.start()
    second.launch(listen=second.address)
    third.launch(*options, listen=third.address)
    check_takeover(writer, standby)
    check_return(writer, standby)


def test_an_application_that_ignores_sigterm_is_killed_in_time(daemons, keep):
    """The daemon's deadline also shortens a `--stop-timeout` that has begun, so that the last commits are sent."""
    first, second = start_three(daemons, prefix=waiting_for(7))
    writer, standby = keep(first, last_commits="inf"), keep(second)
    writer.bridge.process.terminate()
    assert first.terminate() == 0
    writer.bridge.wait_for_output("because the daemon cannot wait any longer")
    check_takeover(writer, standby)


def test_a_writer_without_a_command_refuses_commits_that_it_cannot_send(daemons, keep):
    """Its file stays writable through a restart of the daemon until there is a standby that can take over."""
    first, second = start_three(daemons)
    writer = keep(first, has_command=False)
    assert first.terminate() == 0
    write(writer.path, "INSERT INTO entry VALUES ('alone')")
    first.start(listen=first.address)
    standby = keep(second, has_command=False)
    wait_until(lambda: "alone" in standby.stored)
    wait_until(lambda: "read-only" in daemons.command("ok-to-stop", "--node", "a").stdout)
    write(writer.path, "INSERT INTO entry VALUES ('last')")
    assert first.terminate() == 0
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(writer.path, "INSERT INTO entry VALUES ('refused')")
    standby.bridge.wait_for_output("b writes")
    assert standby.stored == {"first", "alone", "last"}


@pytest.mark.parametrize("ending", ["the writer returns", "--take-over"])
def test_no_standby_takes_over_from_an_application_that_outlasts_its_daemon(daemons, keep, ending):
    """The standby's machine stops first, so the file stays writable, and its later commits must not be lost."""
    writer, standby = (keep(daemon, ttl="2s", has_command=False) for daemon in start_three(daemons))
    assert (standby.bridge.stop(), writer.daemon.terminate(), writer.bridge.stop()) == (0, 0, 0)
    write(writer.path, "INSERT INTO entry VALUES ('late')")
    standby.bridge.start()
    wait_until(lambda: "start `sql keep` on a" in daemons.command("health", "--node", "b").stdout)
    if ending == "--take-over":
        assert standby.bridge.stop() == 0
        keep(standby.daemon, has_command=False, options=("--take-over",)).bridge.wait_for_output("b writes")
    else:
        writer.daemon.start(listen=writer.daemon.address)
        writer.bridge.start()
        wait_until(lambda: "late" in standby.stored)
    wait_until(lambda: "has no writer" not in daemons.command("health", "--node", "b").stdout)


def test_no_standby_takes_over_after_a_second_signal(daemons, keep):
    """The application commits until its lease ends. It goes on with those commits when its daemon is back."""
    first, second = start_three(daemons, prefix=waiting_for(600))
    writer, standby = keep(first, ttl="3s", last_commits="inf"), keep(second, ttl="3s")
    first.process.send_signal(signal.SIGINT)
    writer.bridge.wait_for_output("because the daemon is stopping")
    first.process.send_signal(signal.SIGINT)
    assert first.wait() == 130
    wait_until(lambda: not writer.is_application_running)
    wait_until(lambda: "has no writer" in daemons.command("health", "--node", "b").stdout)
    first.start(listen=first.address)
    standby.await_entries_of(writer)
    assert saved(daemons.home) == []


def test_a_lone_node_restarts_its_application(daemons, keep):
    """Without a standby, the application starts again when the daemon is back, and no copy is saved."""
    writer = keep(daemons("a").start())
    assert writer.daemon.terminate() == 0
    assert not writer.is_application_running
    writer.daemon.start()
    writer.await_commits()
    assert (writer.starts, writer.told - writer.stored, saved(daemons.home)) == (2, set(), [])


def test_a_writer_that_has_logged_in_needs_no_further_grant(daemons, keep):
    """With the manual's grants, it sends its last commits and releases the lock where users are required."""
    daemon = daemons("a").start("--require-user")
    grants = (
        "admin --keyspace sql/app.db",
        "write --keyspace bridges",
        "read --status",
        "write --locks sql/sql/app.db",
    )
    with daemon.connect() as owner:
        (password_file := daemons.home / "password").touch(0o600)
        password_file.write_text(add_user(owner, "app", *grants))
    writer = keep(daemon, prefix=("env", f"PEERNODE_PASSWORD_FILE={password_file}"))
    assert daemon.terminate() == 0
    assert not writer.is_application_running
    daemon.start("--require-user")
    writer.await_commits()
    assert (writer.starts, saved(daemons.home)) == (2, [])


def test_a_stop_without_a_majority_ends_the_application(daemons, keep):
    """The daemon stops although the commits cannot be sent. They stay in the file, and are sent after the outage."""
    first, second = start_three(daemons, prefix=waiting_for(7))
    writer = keep(first, ttl="5s")
    for daemon in daemons.all[1:]:
        daemon.kill()
    assert first.terminate() == 0
    wait_until(lambda: not writer.is_application_running)
    for daemon in (first, second):
        daemon.launch(listen=daemon.address)
    writer.await_commits()
    keep(second.await_ready()).await_entries_of(writer)


def test_a_writer_that_hangs_delays_a_stop_only_for_a_while(daemons, keep):
    """`leave` is then refused, and the node can have a writer again. A signal stops the daemon with a warning."""
    daemon = daemons("a").start(prefix=waiting_for(1))
    writer = keep(daemon)
    writer.bridge.process.send_signal(signal.SIGSTOP)
    assert "has not sent its last commits" in daemons.command("leave").stderr
    writer.bridge.process.send_signal(signal.SIGCONT)
    other = keep(daemon, "other.db")
    other.bridge.process.send_signal(signal.SIGSTOP)
    assert daemon.terminate() == 0
    assert "writer.unfinished" in daemon.log.read_text()


def test_a_second_signal_ends_the_wait(daemons, keep):
    """Until then, the daemon serves its clients."""
    daemon = daemons("a").start(prefix=waiting_for(600))
    writer = keep(daemon, last_commits="inf")
    daemon.process.send_signal(signal.SIGINT)
    writer.bridge.wait_for_output("because the daemon is stopping")
    assert daemons.command("set", "tea", "3.50").returncode == 0
    daemon.process.send_signal(signal.SIGINT)
    assert daemon.wait() == 130


def test_health_names_the_commits_that_a_crash_has_lost(daemons, keep):
    """The problem outlasts a restart of the daemon and of `sql keep`, and ends with `health --seen`."""
    writer, standby = (keep(daemon, ttl="5s") for daemon in start_three(daemons))
    writer.daemon.kill()
    writer.await_commits(1)
    standby.await_commits()
    writer.bridge.kill()
    writer.daemon.start(listen=writer.daemon.address)
    writer.bridge.start()
    writer.await_entries_of(standby)
    [lost] = saved(daemons.home)
    assert set() < writer.told - standby.stored <= entries_of(lost)
    assert (writer.bridge.stop(), writer.daemon.terminate()) == (0, 0)
    writer.daemon.start(listen=writer.daemon.address)
    writer.bridge.start()
    health = daemons.command("health", "--node", "a")
    assert (health.returncode, str(lost) in health.stdout) == (8, True)
    assert str(lost) in daemons.command("health", "--seen", "--node", "a").stderr
    wait_until(lambda: daemons.command("health", "--node", "a").returncode == 0)


def test_a_spare_copy_of_a_standby_raises_no_alarm(daemons, keep):
    """A power cut can set a standby's state file back. Its database is then saved, but has nothing of its own."""
    writer, standby = map(keep, start_three(daemons))
    old_state = sidecar_path(standby.path).read_bytes()
    writer.await_commits()
    standby.await_entries_of(writer)
    standby.bridge.kill()
    sidecar_path(standby.path).write_bytes(old_state)
    writer.await_commits()
    with standby.daemon.connect() as node:  # otherwise the file could equal this node's current version
        head = node.get("head", keyspace="sql/app.db", level="quorum")
        wait_until(lambda: node.get("head", keyspace="sql/app.db").version != head.version)
    standby.bridge.start()
    standby.await_entries_of(writer)
    assert len(saved(daemons.home)) == 1
    wait_until(lambda: daemons.command("health", "--node", "b").returncode == 0)
