"""The history of `peernode files` on machines that were away, have wrong clocks or zones, or move a directory."""

import json
import os
import shutil
import subprocess
import time

import pytest

from peernode.bridges.files.history.archive import archive_path
from peernode.bridges.files.settings import read_settings, save_settings
from peernode.bridges.versions import unpack_version

from ...waiting import wait_until
from ..harness.forking import PEERNODE
from .directories import DirectoryPair, suspended, texts, write
from .file_histories import FILES, history, on_n2
from .pairs import start_pair
from .running import TIMEOUT_S


def change(pair, name, text=None):
    """Write or delete a file on n1. Return a time just after the change was stored."""

    def stored():
        item = pair.node.get(name, keyspace=pair.bridges.keyspace)
        return item and item.version

    before = stored()
    write(pair.one, {name: text}) if text else (pair.one / name).unlink()
    wait_until(lambda: stored() != before, TIMEOUT_S)
    return str(int(stored().partition("-")[0][:-4], 16) + 1)


def paths(result, field):
    return [it["path"] for it in result[field]]


def edited_pair(bridges, **options):
    pair = DirectoryPair(bridges, FILES, **options)
    write(pair.one, {"a": "bad"})
    pair.wait_for_files(FILES | {"a": "bad"})
    return pair


@pytest.mark.parametrize("changes", [(), pytest.param(("clock_in_1970",), marks=pytest.mark.long)])
def test_machine_that_was_away_dates_versions_by_their_changes(bridges, changes):
    """It undoes the mistake, but no earlier change, and names the files whose version at that time it has missed."""
    pair = DirectoryPair(bridges, FILES | {"mistake": "good"}, changes=changes)
    pair.bridge.stop()
    change(pair, "a", "deliberate")
    change(pair, "b")
    change(pair, "new", "good")
    before = change(pair, "sub/c", "good")
    for name in ("mistake", "new", "sub/c"):
        change(pair, name, "bad")
    pair.bridge.start()
    expected = {"a": "deliberate", "sub/c": "bad", "new": "bad", "sub/deep/d": "d"}
    pair.wait_for_files(expected | {"mistake": "bad"})

    result = on_n2(pair, "recover", "--before", before, code=8)
    assert (paths(result, "recovered"), paths(result, "failed")) == (["mistake"], ["new", "sub/c"])
    pair.wait_for_files(expected | {"mistake": "good"})
    words = "recover", pair.two, "sub/c", "--before", result["failed"][1]["why"].split()[-1], "--json"
    done = bridges.command("files", *words, node="n2")
    assert done.returncode == (8 if json.loads(done.stdout)["warnings"] else 0)  # it may have arrived late
    assert texts(pair.two)["sub/c"] == "c"


def test_changes_are_dated_when_they_are_made_although_sent_later(bridges):
    """Deliberate changes from while the bridge was stopped stay. A tree that was swapped in later does not."""
    pair = DirectoryPair(bridges, FILES | {"mistake": "good"})
    sender = bridges.all[0]
    sender.stop()
    write(pair.one, {"a": "deliberate", "mistake": "better"})
    (pair.one / "b").unlink()
    write(pair.one.parent, {"prepared/d": "bad"})
    before_s = time.time() + 0.1
    wait_until(lambda: time.time() > before_s + 0.1, TIMEOUT_S)
    (pair.one / "sub/deep").rename(pair.one.parent / "replaced")
    (pair.one.parent / "prepared").rename(pair.one / "sub/deep")
    write(pair.two, {"incoming": "new"})  # changes the other directory before its delete is sent
    wait_until(lambda: pair.node.get("incoming", keyspace=bridges.keyspace), TIMEOUT_S)
    wait_until(lambda: time.time() > before_s + 2.5, TIMEOUT_S)
    sender.start()
    expected = {"a": "deliberate", "incoming": "new", "sub/c": "c", "sub/deep/d": "bad"}
    pair.wait_for_files(expected | {"mistake": "better"})
    change(pair, "mistake", "bad")
    pair.wait_for_files(expected | {"mistake": "bad"})
    for root in (pair.one, pair.two):
        code = 8 if root == pair.two else 0
        result = on_n2(pair, "recover", "--before", f"@{before_s}", "--dry-run", root=root, code=code)
        assert [(it["path"], it["size"]) for it in result["recovered"]] == [("mistake", 6), ("sub/deep/d", 1)]


def test_new_modes_and_times_do_not_date_a_version(bridges):
    """A version stays recoverable after a later `chmod` or `touch`, and whatever modification time replaces it."""
    pair = DirectoryPair(bridges, FILES)
    change(pair, "a", "good")
    pair.wait_for_files(FILES | {"a": "good"})
    before = str(on_n2(pair, "history")[0]["arrived_ms"] + 1)
    (pair.one / "a").chmod(0o600)
    wait_until(lambda: (pair.two / "a").stat().st_mode & 0o777 == 0o600, TIMEOUT_S)
    os.utime(pair.one / "a", (2**31, 2**31))
    wait_until(lambda: (pair.two / "a").stat().st_mtime == 2**31, TIMEOUT_S)
    pair.shell("echo bad >old; touch -d 2001-01-01 old; mv old ../n1/sites/a")
    pair.wait_for_files(FILES | {"a": "bad\n"})
    for root in (pair.one, pair.two):
        assert paths(on_n2(pair, "recover", "--before", before, "--dry-run", root=root), "recovered") == ["a"]


@pytest.mark.long(except_for=["first0-second0"])
@pytest.mark.parametrize(("first", "second"), [(("clock_in_1970",), ()), ((), ("clock_ahead",))])
def test_history_survives_a_change_of_the_clock(bridges, first, second):
    """Neither a corrected clock nor one that is years ahead expires a version of a moment ago."""
    pair = edited_pair(bridges, changes=first)
    pair.bridge.stop()
    pair.bridge.changes = second
    pair.bridge.start()
    pair.bridge.wait_for_output("synchronizing")
    assert history(pair) == [("a", "replaced", "n1")]


def test_changes_on_a_stale_clock_compete_in_cluster_time(bridges):
    """The time by which a file wins a conflict is corrected for the clock of its machine."""
    pair = DirectoryPair(bridges, FILES, changes=("clock_behind",))
    with suspended(pair.bridge):
        write(pair.two, {"new": "new"})
        os.utime(pair.two / "new", (stale_s := time.time() - 12 * 3600, stale_s))
    pair.wait_for_files(FILES | {"new": "new"})
    assert (
        unpack_version(pair.node.get("new", keyspace=bridges.keyspace).value).at_ms > (stale_s + 3600) * 1000
    )


def test_rows_on_a_stale_clock_compete_in_cluster_time(bridges):
    """The same holds for the rows of a SQLite file."""
    one, two = start_pair(bridges, change="clock_behind")
    stale_ms = round((time.time() - 12 * 3600) * 1000)
    one.script(f"INSERT INTO item (id, mark) VALUES ('a', 'a'); UPDATE _pn_log SET at_ms = {stale_ms}")
    two.has(a="a")
    (item,) = bridges.cluster.clients("n1")[0].scan('["item"', keyspace=bridges.keyspace)
    assert unpack_version(item.value).at_ms > stale_ms + 3_600_000


def test_printed_times_are_local_and_can_be_pasted(bridges):
    """The table has the zone's offset, JSON has UTC, and `recover` first says which instant it has understood."""
    pair = edited_pair(bridges)

    def run(*words):
        line = [*PEERNODE, "--node", "n2", "files", words[0], str(pair.two), *words[1:]]
        zone = os.environ | {"TZ": "IST-5:30"}
        return subprocess.run(line, env=zone, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    printed = run("history").stdout.splitlines()[1].split()[0]
    assert printed.endswith("+05:30") and json.loads(run("history", "--json").stdout)[0]["time"].endswith("Z")
    refused = run("recover", "--before", "14.05")
    assert refused.returncode == 2 and "14:05" in refused.stderr
    assert run("recover", "--before", printed.removesuffix("+05:30")).stderr.startswith(
        f"--before is {printed}, "
    )
    pair.wait_for_files(FILES)


def test_recover_skips_nothing_silently(bridges):
    """A file that stays because a directory is refilled is named. A missing directory elsewhere holds nothing up."""
    pair = edited_pair(bridges)
    with suspended(bridges.all[0]):
        pair.shell("rm -r ../n1/sites/*")
    wait_until(lambda: pair.status()[0]["paused"], TIMEOUT_S)
    assert paths(on_n2(pair, "recover"), "skipped") == ["a"]
    pair.wait_for_files(FILES | {"a": "bad"})

    pair.one.rename(pair.one.with_name("gone"))
    wait_until(lambda: pair.status()[0]["paused"], TIMEOUT_S)
    assert paths(on_n2(pair, "recover", code=8), "recovered") == ["a"] and texts(pair.two) == FILES


@pytest.mark.parametrize("is_renamed", [True, pytest.param(False, marks=pytest.mark.long)])
def test_history_follows_its_directory(bridges, is_renamed):
    """A renamed directory has its history at once, and one that has moved to another disk once its bridge runs."""
    pair = edited_pair(bridges)
    pair.bridge.stop()
    old, pair.two = pair.two, pair.two.with_name("moved")
    if is_renamed:
        old.rename(pair.two)
        assert history(pair) == [("a", "replaced", "n1")]
        assert paths(on_n2(pair, "recover", "a", "--dry-run"), "recovered") == ["a"]
        on_n2(pair, "recover", "a", code=2)  # the bridge would make it a conflict copy
    else:
        shutil.copytree(old, pair.two)
        shutil.rmtree(old)
    bridges.start("n2", "files", pair.two).wait_for_output("synchronizing")
    pair.wait_for_files(FILES | {"a": "bad"})
    on_n2(pair, "recover", "a")
    pair.wait_for_files(FILES)
    assert not archive_path(old).exists()


@pytest.mark.long
def test_history_of_a_removed_directory_expires(bridges):
    """The bridge of any other directory applies the age limit that the removed one had."""
    pair = edited_pair(bridges)
    pair.bridge.stop()
    shutil.rmtree(pair.two)
    archive = archive_path(pair.two)
    assert any(archive.iterdir())
    save_settings(archive, read_settings(archive)._replace(history_s=0.001))
    bridges.start("n3", "files", bridges.directory / "n3/other")
    wait_until(lambda: not any(archive.iterdir()), TIMEOUT_S)
