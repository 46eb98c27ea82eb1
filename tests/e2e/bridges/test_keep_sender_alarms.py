"""A sender raises an alarm on exact evidence, and on nothing else."""

import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from peernode.bridges.database_lock import sender_directory

from ...platforms.downloads import pip
from ...waiting import wait_until
from .applications import PACKAGES
from .keep import back_up, dump, write
from .running import TIMEOUT_S

APPLICATIONS = Path(__file__).with_name("applications.py")
SALES = "CREATE TABLE sale (cents); INSERT INTO sale VALUES (1), (2), (3)"


def start(bridges, till):
    """Start a sender and its copy. Return the sender, and a function that waits until the copy is current."""
    copy = bridges.directory / "n2" / till.name
    bridges.start("n2", "sql", "keep", copy, "--receive-only")
    sender = bridges.start(bridges.site, "sql", "keep", till, "--send-only")
    return sender, lambda: wait_until(lambda: dump(copy) == dump(till), TIMEOUT_S, "equal files")


def alarms(bridges, till):
    """Return the lines of `health` about the file, once its sender has reported."""
    wait_until(lambda: "sends" in bridges.command("sql", "status").stdout, TIMEOUT_S)
    return [line for line in bridges.command("health").stdout.splitlines() if str(till) in line]


def saved_versions(till):
    return [dump(path) for path in sorted(sender_directory(till).glob("*.lost-*"))]


@pytest.mark.usefixtures("sender_node")
def test_an_upgrade_by_a_copy_is_quiet_and_a_fresh_start_is_reported_until_seen(bridges):
    """The upgraded file has a lower schema cookie and change counter. The report outlasts the sender."""
    till, new = bridges.directory / "n1/till.db", bridges.directory / "new.db"
    write(till, SALES + "; CREATE TABLE old (a); DROP TABLE old" * 3)
    sender, await_copy = start(bridges, till)
    await_copy()
    first = dump(till)
    write(back_up(till, new), "ALTER TABLE sale ADD COLUMN vat")
    new.rename(till)
    await_copy()
    assert (saved_versions(till), alarms(bridges, till)) == ([first], [])
    second = dump(till)
    assert sender.stop() == 0
    write(new, "CREATE TABLE sale (cents); INSERT INTO sale VALUES (4)")
    new.rename(till)
    for _ in range(2):
        sender.start()
        await_copy()
        wait_until(lambda: "sale has 1 rows instead of 3" in str(alarms(bridges, till)), TIMEOUT_S)
        assert sender.stop() == 0
    sender.start()
    bridges.command("health", "--seen")
    wait_until(lambda: not alarms(bridges, till), TIMEOUT_S)
    assert sorted(saved_versions(till), key=repr) == sorted([first, second], key=repr)


def test_a_damaged_file_is_sent(bridges):
    """Whether a file is sound is judged on its copies."""
    till, new = bridges.directory / "n1/till.db", bridges.directory / "new.db"
    write(till, f"{SALES}; CREATE TABLE note AS SELECT 1")
    sender, await_copy = start(bridges, till)
    await_copy()
    sound, pages = dump(till), till.read_bytes()[4096:-4096] + b"\xff" * 4096
    new.write_bytes(till.read_bytes()[:4096] + pages)
    new.rename(till)
    wait_until(lambda: (bridges.directory / "n2/till.db").read_bytes()[4096:] == pages, TIMEOUT_S)
    assert saved_versions(till) == [sound] and "not sending" not in sender.output


def restart_beside(bridges, application, restarts, environment=None):
    """Stop or kill a sender again and again, while the application works with and without it."""
    till, random = bridges.directory / f"n1/{application}.db", Random(application)
    command = sys.executable, "-P", APPLICATIONS, application, till
    with subprocess.Popen(
        command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as program:

        def work():
            program.stdin.write(b"\n")
            assert program.stdout.readline() == b"done\n"

        work()
        sender, await_copy = start(bridges, till)
        for _ in range(restarts):
            await_copy()
            work()
            random.choice((sender.stop, sender.kill))()
            for _ in range(random.randint(1, 3)):
                work()
            sender.start()
            sender.wait_for_output(" sends ")
            assert alarms(bridges, till) == []
        await_copy()
    assert saved_versions(till) == [] and "no sender has watched" in sender.log.read_text()


def test_a_few_restarts_beside_django_raise_no_alarm(bridges):
    """Users log in and out, and orders are paid."""
    restart_beside(bridges, "django", 3)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("application", ["django", "huey", "apscheduler"])
def test_200_restarts_beside_three_applications_raise_no_alarm(bridges, application):
    """They update and delete their newest rows all the time."""
    pip("install", "--target", packages := bridges.directory / "packages", *PACKAGES)
    restart_beside(bridges, application, 67, {"PYTHONPATH": str(packages)})
