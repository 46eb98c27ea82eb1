"""The recipe for a chain of shops under a real systemd and pip, with a till that is not root.

The machines have no internet access. The shop's disk is an ext4 that loses unsynced writes in a power cut.
"""

import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from peernode.version import VERSION

from ..e2e.nat.shops.chain import PAGE, SCHEMA, Recipe
from ..release import NEWEST, VERSIONS
from .booting import Machine
from .downloads import build_wheel, run
from .shop_chains import AS_TILL, INSTALL, MAIL, SERVER_ADDRESS, TRIAL, Chain, layers, source_of, tools

__all__ = ["layers", "tools"]

SHORT_TRIAL_S = 30
"""The time for a version that can never work. One that must work gets the script's default."""
FAULTS = {
    "daemon": "if 'run' in sys.argv: sys.exit(2)",
    "hung daemon": "if 'run' in sys.argv: time.sleep(1e6)",
    "hung sender": "if '--send-only' in sys.argv: time.sleep(1e6)",
    "stuck sender": "if '--send-only' in sys.argv: import signal; "
    "signal.signal(signal.SIGALRM, lambda *_: time.sleep(1e6)); signal.alarm(5)",
    "responder": "if 'reply' in sys.argv: sys.exit(1)",
    "everything": "sys.exit(2)",
}


@contextmanager
def new_chain(tools, layers, wheel, work_directory):
    """Yield a server that has this version, and a box that has a till. Neither is set up."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work_directory)))
        server, shop = (
            Machine(directory / "server", tools, layers),
            Machine(directory / "box", tools, layers[1:]),
        )
        for machine in (server, shop):
            stack.callback(machine.kill)
            (machine.disk / "etc/hosts").write_text(
                f"127.0.0.1 localhost\n{SERVER_ADDRESS} hub.example.com\n"
            )
            shutil.copytree(PAGE.parent, machine.disk / "usr/local/bin")
            shutil.copytree(wheel.parent, machine.disk / "wheels")
        run("cp", "--archive", layers[0] / "opt", shop.disk)
        shop.format_disk("1G")
        made = Chain(server.boot(), shop.boot(), wheel)
        made.connect()
        server.run(INSTALL.format(version=VERSION))
        shop.run(f"useradd till; install -d -o till -m 700 /srv/till; {AS_TILL} '{SCHEMA}'")
        yield made


@pytest.fixture
def bare_chain(tools, layers, wheel, work_directory):
    with new_chain(tools, layers, wheel, work_directory) as made:
        yield made


@pytest.fixture(scope="module")
def chain(tools, layers, wheel, work_directory):
    """Yield a chain that is set up as the page says. Only the last test leaves it with another version."""
    with new_chain(tools, layers, wheel, work_directory) as made:
        yield set_up(made)


def set_up(chain):
    chain.shop.run(INSTALL.format(version=VERSION))
    chain.server.run("\n".join(chain.recipe.commands("Set")))
    ticket = chain.server.run(*chain.recipe.commands("1")).strip()
    chain.shop.run(chain.recipe.commands("1", 1)[0].replace("TICKET", ticket))
    chain.check(VERSION)
    chain.share("/usr/local/bin/upgrade-shop")
    return chain


def test_a_shop_of_the_newest_release_is_upgraded_and_returns(bare_chain, tmp_path):
    """It was set up with the recipe of that release, and keeps selling. It returns by itself, and on request."""
    upgrade_and_return(bare_chain, NEWEST, tmp_path)


def upgrade_and_return(chain, commit, directory):
    """Set up a shop of a release, and switch it to and fro, ending with this version."""
    server, shop = chain.server, chain.shop
    old_source, old_version = source_of(commit, directory), VERSIONS[commit]
    old = Recipe(old_source / "docs/recipes/shops/README.md")
    old_wheel = build_wheel(old_source / "dist", old_source)
    for machine in (server, shop):
        shutil.copy(old_wheel, Path(f"/proc/{machine.init}/root", "wheels"))
    shop.run(INSTALL.format(version=old_version))
    ticket = server.run("\n".join((*old.commands("Set"), *old.commands("1")))).split()[-1]
    shop.run("\n".join(old.commands("1", 1)).replace("TICKET", ticket))
    chain.check(old_version)
    chain.share("/usr/local/bin/upgrade-shop")
    for version in (VERSION, old_version):
        chain.share(f"/wheels/peernode-{version}-py3-none-any.whl")

    with ThreadPoolExecutor() as pool:  # the link fails while the new version is installed
        answer = pool.submit(chain.upgrade, VERSION, SHORT_TRIAL_S)
        chain.await_shop("test -e /opt/peernode.d/b")
        set_cable(chain, "down")
        chain.await_shop(f"peernode version | grep -F {VERSION} && peernode sql status | grep sends")
        chain.sell()
        chain.await_shop(f"peernode version | grep -F {old_version}")
        set_cable(chain, "up")
        assert "switched back" in answer.result()[1]
    chain.check(old_version)

    for version in (VERSION, old_version, VERSION):
        assert chain.upgrade(version) == (0, f"shop17  upgraded to {version}")
        chain.check(version)
        assert count_copies(shop) == 1
    assert "ExecStart=/opt/peernode/bin/python3 " in shop.run("runuser -u till -- peernode service run")


def test_a_shop_with_a_problem_gets_only_a_version_that_is_no_worse(bare_chain):
    """The service of one directory cannot start, and its responder's unit has a quoted word."""
    chain = set_up(bare_chain)
    chain.shop.run(
        """peernode service --install reply shop --kill-after 10m -- sh -c 'exec sh'
        sed -i 's/--subdirectory/--subdirectroy/' /etc/systemd/system/peernode-files-private-*
        systemctl daemon-reload; systemctl restart 'peernode-files-private-*'"""
    )
    chain.publish("9.0", FAULTS["stuck sender"])
    code, output = chain.upgrade("9.0", 2 * SHORT_TRIAL_S)
    assert (code, "sql keep" in output, "switched back" in output) == (8, True, True), output
    chain.await_shop(f"test ! -e {TRIAL}")
    chain.publish("9.0")
    assert chain.upgrade("9.0") == (0, "shop17  upgraded to 9.0")
    chain.await_shop(f"test ! -e {TRIAL}")
    chain.shop.run("join-shop shop17")
    chain.check("9.0")


def test_no_command_or_wheel_needs_a_visit(chain):
    """A hung command is killed, and a wheel that does not install or work leaves the old version running."""
    server, shop = chain.server, chain.shop
    shop.run("peernode service --install reply shop --kill-after 10s -- sh")
    chain.check(VERSION)
    assert (
        "failed"
        in server.attempt("peernode request shop --to shop17 --timeout 1m 'tail -f /dev/null'").stdout
    )
    chain.check(VERSION)
    shop.run("join-shop shop17")
    chain.check(VERSION)

    processes = "systemctl show -p MainPID 'peernode*' | sort"
    before = shop.run(processes)
    assert chain.upgrade(VERSION) == (0, f"shop17  has {VERSION} already")
    assert "has not arrived" in chain.upgrade("9.0")[1]
    server.run(f"head -c 500000 /wheels/peernode-{VERSION}-* >/wheels/peernode-9.0-py3-none-any.whl")
    chain.share("/wheels/peernode-9.0-py3-none-any.whl")
    assert "nothing has changed" in chain.upgrade("9.0")[1]
    chain.publish("9.0")
    shop.run("fallocate -l $(($(df --output=avail -m / | tail -1) - 80))M /filler")
    assert "of free space" in chain.upgrade("9.0")[1]
    shop.run("rm /filler")
    assert (shop.run(processes), count_copies(shop)) == (before, 0)

    for fault in ("daemon", "hung sender", "responder"):
        chain.publish("9.0", FAULTS[fault])
        code, output = chain.upgrade("9.0", SHORT_TRIAL_S)
        assert (code, "switched back" in output) == (8, True), output
        chain.check(VERSION)
        assert count_copies(shop) == 1

    chain.publish("9.0", FAULTS["everything"])
    start_upgrade(chain, "9.0", SHORT_TRIAL_S)
    chain.await_shop("! peernode version")
    assert shop.attempt("sh /srv/shared/upgrade-shop /srv/shared/peernode-9.0-*").returncode == 6
    shop.run("systemctl kill --signal=KILL 'peernode-reply-*'")
    shop.attempt("fallocate -l 1G /filler || cat /dev/zero >/rest")
    chain.await_shop("peernode version")
    shop.run("rm -f /filler /rest")
    chain.check(VERSION)


def test_a_failed_backup_is_mailed(chain):
    """The timer's service saves the server, and keeps that backup when the next one fails."""
    server = chain.server
    server.write("/usr/local/bin/mail", MAIL)
    server.run("mkdir -p /srv/backups; mount -t tmpfs backups /srv/backups")
    server.run("chmod +x /usr/local/bin/mail\n" + "\n".join(chain.recipe.commands("Back")))
    assert "backup-server.service" in server.run("systemctl list-timers")
    saved = server.run("sha256sum /srv/backups/*/*")
    failed = server.attempt("mv /srv/closed /srv/gone; systemctl start backup-server")
    server.run("mv /srv/gone /srv/closed")
    assert (failed.returncode, server.run("sha256sum /srv/backups/*/*")) == (1, saved)
    server.await_output("grep -o '^backup failed' /var/mail/sent", "backup failed")


def test_the_alert_names_a_sender_that_fails_at_boot(chain):
    """The page's service mails the cause, and `join-shop` repairs it."""
    server, shop = chain.server, chain.shop
    server.write("/usr/local/bin/mail", MAIL)
    shop.run("sed -i 's/--send-only/--send-onyl/' /etc/systemd/system/peernode-sql-*; sync -f /etc")
    chain.cut_power()
    server.await_output(
        "{ peernode leaf list --problems 1ms || true; } | grep -o 'sql keep' | uniq", "sql keep"
    )
    server.run("chmod +x /usr/local/bin/mail\n" + chain.recipe.commands("7")[0].replace("10m", "5s"))
    server.await_output("grep -o 'sql keep' /var/mail/sent | uniq", "sql keep")
    shop.run("join-shop shop17")
    chain.check(VERSION)


def test_the_power_fails_during_an_upgrade(chain):
    """A cut before the answer leaves the old version, and one just after it the new version."""
    shop = chain.shop
    chain.publish("9.0")
    switched = "test -d /opt/peernode/lib/*/site-packages/peernode-9.0.dist-info"
    for moment in ("test -d /opt/peernode.d/b/lib/*/site-packages/peernode-9.0.dist-info", switched):
        start_upgrade(chain, "9.0")
        chain.await_shop(moment)
        chain.cut_power()
        chain.check(VERSION)

    chain.publish("9.0", FAULTS["hung daemon"])
    start_upgrade(chain, "9.0")
    chain.await_shop(f"{switched} && sync /opt")
    chain.cut_power()
    chain.await_shop(f"! {switched}")
    chain.cut_power()
    chain.check(VERSION)

    chain.publish("9.0")
    assert chain.upgrade("9.0") == (0, "shop17  upgraded to 9.0")
    chain.cut_power()
    chain.check("9.0")
    assert shop.run("find /opt/peernode/ -name '*.pyc' -empty") == ""
    assert count_copies(shop) == 1


def start_upgrade(chain, version, seconds=""):
    """Send the page's command, without waiting for an answer that will never come."""
    chain.server.run(f"({chain.upgrade_command(version, seconds)}) >/dev/null 2>&1 &")


def set_cable(chain, state):
    run("nsenter", f"--target={chain.shop.init}", "--net", "ip", "link", "set", "eth0", state)


def count_copies(shop):
    return int(shop.run("find /opt/peernode.d -mindepth 1 -maxdepth 1 -type d | wc -l"))
