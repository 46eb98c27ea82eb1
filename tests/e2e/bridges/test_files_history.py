"""`files history`, `files recover`, `--receive-only` and `files verify --repair`, on real daemons."""

import json
import shutil
import stat
from pathlib import Path

import pytest

from peernode.bridges.files.history.archive import archive_path

from ...waiting import wait_until
from ..access.users import add_user
from ..harness.full_disk import small_disk
from .directories import DirectoryPair, suspended, texts, write
from .file_histories import FILES, history, on_n2
from .large_pairs import A, B, C, LargePair
from .running import TIMEOUT_S, wait_for_value


def test_deleted_tree_comes_back_everywhere(bridges):
    """After `rm -r DIR/*`, one command on the other machine restores files, large files, links and modes."""
    pair = LargePair(bridges)
    write(pair.one, FILES | {".keep": ""})
    (pair.one / "sub/large").write_bytes(A)
    (pair.one / "link").symlink_to("a")
    (pair.one / "empty").mkdir(0o710)
    (pair.one / "b").chmod(0o751)
    pair.wait_for(
        everything := {name: text.encode() for name, text in FILES.items()} | {"sub/large": A, ".keep": b""}
    )
    pair.shell("rm -r ../n1/sites/*")
    wait_for_value(lambda: [it.name for it in pair.two.iterdir()], [".keep"])
    assert sorted(history(pair, "./sub/deep/")) == [
        (it, "deleted", "n1") for it in ("sub/deep", "sub/deep/d")
    ]

    assert len(on_n2(pair, "recover", "--dry-run")["recovered"]) == 10 and len(list(pair.two.iterdir())) == 1
    assert len(on_n2(pair, "recover")["recovered"]) == 10
    pair.wait_for(everything)
    assert [stat.S_IMODE((pair.one / it).stat().st_mode) for it in ("empty", "b")] == [0o710, 0o751]
    assert (pair.one / "link").readlink() == Path("a")


def test_recover_refills_a_directory_that_has_paused(bridges):
    """If all files vanish at once, nothing is deleted elsewhere. `recover` refills it, and rolls nothing back."""
    pair = DirectoryPair(bridges, FILES)
    write(pair.one, {"a": "newer"})
    pair.wait_for_files(FILES | {"a": "newer"})
    with suspended(bridges.all[0]):
        pair.shell("rm -r ../n1/sites/*")
    wait_until(lambda: pair.status()[0]["paused"], TIMEOUT_S)
    assert on_n2(pair, "recover")["refilled"] == [f"{pair.one} on n1"]
    pair.wait_for_files(FILES | {"a": "newer"})


@pytest.mark.long(except_for=["n1"])
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_recover_sees_a_pause_before_its_report_is_stored(bridges, node):
    """It asks the bridges, like `files status`, both in the emptied directory and on another machine."""
    pair = DirectoryPair(bridges, FILES, changes=("pause_not_stored",))
    for author, text in ((pair.two, "newer"), (pair.one, "newest")):
        write(author, {"a": text})
        pair.wait_for_files(FILES | {"a": text})
    with suspended(pair.bridge):
        pair.shell("rm -r sites/*")
    wait_until(lambda: pair.status()[1]["paused"], TIMEOUT_S)
    result = bridges.command("files", "recover", bridges.directory / node / "sites", "--json", node=node)
    assert result.returncode == 0, result
    assert json.loads(result.stdout)["refilled"] == [f"{pair.two} on n2"]
    pair.wait_for_files(FILES | {"a": "newest"})


@pytest.mark.long
def test_recover_goes_back_to_a_time_and_can_be_undone(bridges):
    """`--before` undoes only later changes. A repeated recovery changes nothing, and what it replaced is kept."""
    pair = DirectoryPair(bridges, FILES)
    write(pair.one, good := {"a": "good", "b": "good"})
    pair.wait_for_files(FILES | good)
    write(pair.one, bad := {"a": "bad", "new": "new"})
    pair.wait_for_files(FILES | good | bad)
    write(pair.one, {"a": "worse", "new": "newer"})
    pair.wait_for_files(current := FILES | {"a": "worse", "b": "good", "new": "newer"})
    times = [it["time"] for it in on_n2(pair, "history", pair.two / "a")]

    for _ in range(2):
        on_n2(pair, "recover", "a")
        pair.wait_for_files(current | {"a": "bad"})
    on_n2(pair, "recover", "b", "--before", "1h", code=3)
    on_n2(pair, "recover", "--before", times[1])
    wait_for_value(lambda: [texts(pair.one)[it] for it in "ab"], ["good", "good"])
    on_n2(pair, "recover", "a", "--before", on_n2(pair, "history", "a")[3]["time"])
    wait_for_value(lambda: texts(pair.one)["a"], "worse")
    on_n2(pair, "recover", "b", "--before", "99999999d", code=3)
    assert on_n2(pair, "recover", "missing", code=3)["error"]["code"] == "not_found"
    on_n2(pair, "recover", "../outside", code=2)


def test_recovery_on_a_second_machine_adds_only_what_the_first_lacks(bridges):
    """The author of a mistake names the large file that it has not kept. The other machine keeps the first repair."""
    pair = LargePair(bridges)
    for name, content in (good := {"x": b"good", "big": A}).items():
        (pair.one / name).write_bytes(content)
    pair.wait_for(good)
    pair.shell("cd ../n1/sites; echo bad >x; rm big")
    pair.wait_for({"x": b"bad\n"})
    assert [it["path"] for it in on_n2(pair, "recover", root=pair.one, code=8)["failed"]] == ["big"]
    pair.wait_for({"x": b"good"})
    assert [it["path"] for it in on_n2(pair, "recover")["recovered"]] == ["big"]
    pair.wait_for(good)


def test_author_recovers_a_large_file_that_it_has_overwritten(bridges):
    """The old content comes from the daemon, whether a large or a small file has replaced it, in place or not."""
    pair = LargePair(bridges)
    (pair.one / "big").write_bytes(A)
    pair.wait_for({"big": A})
    (pair.one / "big").write_bytes(B)
    pair.wait_for({"big": B})
    pair.shell("cd ../n1; echo bad >big.tmp; mv big.tmp sites/big")
    pair.wait_for({"big": b"bad\n"})
    for row, content in zip(on_n2(pair, "history", root=pair.one), (A, B), strict=True):
        on_n2(pair, "recover", "big", "--before", row["time"], root=pair.one)
        pair.wait_for({"big": content})


def test_commands_do_not_guess_while_the_bridge_is_stopped(bridges):
    """A repair uses the directory's own keyspace or none, and `recover` leaves an emptied directory to its bridge."""
    pair = DirectoryPair(bridges, FILES)
    write(pair.one, {"a": "newer"})
    pair.wait_for_files(FILES | {"a": "newer"})
    pair.bridge.stop()
    wait_until(lambda: len(pair.status()) == 1, TIMEOUT_S)
    assert on_n2(pair, "verify", "--repair")["keyspace"] == bridges.keyspace
    assert "has not synchronized" in str(on_n2(pair, "verify", "--repair", root=pair.two.parent, code=2))
    pair.shell("rm -r sites/*")
    assert "is empty" in str(on_n2(pair, "recover", code=2)) and not texts(pair.two)


def test_damaged_and_dropped_versions_are_not_recovered(bridges):
    """Content that does not match its checksum is not distributed, and `recover` names it and exits with 8."""
    pair = LargePair(bridges)
    files = {"a": A, "b": B, "c": b"small file"}
    for name, content in files.items():
        (pair.one / name).write_bytes(content)
    pair.wait_for(files)
    pair.shell("rm ../n1/sites/?")
    pair.wait_for({})
    for file in archive_path(pair.two).iterdir():
        if (content := file.read_bytes()) == B:
            file.unlink()
        else:
            file.chmod(0o600)
            file.write_bytes(content.replace(b"small file", b"SMALL FILE").replace(A[-20:], B[-20:]))
    failed = {it["path"]: it["why"].split()[-1] for it in on_n2(pair, "recover", code=8)["failed"]}
    assert failed == {"a": "damaged", "b": "one", "c": "damaged"}
    pair.wait_for({})


@pytest.mark.long
def test_large_file_is_copied_to_a_history_on_another_disk(bridges):
    """Across mounts, the old content is copied first. One that does not fit is listed, and delays no change."""
    with small_disk(archive_path(bridges.directory / "n2/sites"), 12):
        pair = LargePair(bridges)
        for content in (A, B, C * 6, C):
            (pair.one / "a").write_bytes(content)
            pair.wait_for({"a": content})
        assert [it["kept"] for it in on_n2(pair, "history")] == [True, True, False]
        on_n2(pair, "recover", "--before", on_n2(pair, "history")[1]["time"])
        pair.wait_for({"a": B})
        pair.bridge.kill()


def test_history_can_be_turned_off(bridges):
    """With `--keep-deleted 0`, nothing is kept, and what was kept before is removed."""
    pair = DirectoryPair(bridges, FILES)
    write(pair.one, {"a": "secret"})
    pair.wait_for_files(FILES | {"a": "secret"})
    pair.bridge.stop()
    pair.bridge.words += ["--keep-deleted", "0"]
    pair.bridge.start()
    write(pair.one, FILES)
    pair.wait_for_files(FILES)
    assert history(pair) == [] == list(archive_path(pair.two).iterdir())


def local_changes(pair):
    return [it.get("local_changes") for it in pair.status()][-1]


@pytest.mark.long
def test_receive_only_directory_sends_nothing(bridges):
    """Local changes are reported, kept when the cluster's version replaces them, and reverted by `--repair`."""
    pair = DirectoryPair(bridges, FILES, words=("--receive-only",))
    pair.shell("cd sites; echo mine >a; chmod 600 b; rm -r sub/deep; mkdir own; echo own >own/file")
    (pair.two / "large").write_bytes(A)
    wait_for_value(
        lambda: local_changes(pair), ["a", "b", "large", "own", "own/file", "sub/deep", "sub/deep/d"]
    )
    assert not pair.status()[0]["equal"]
    assert "changed only on n2: own/file" in bridges.command("files", "status").stdout

    write(pair.one, theirs := {"a": "theirs", "sub/deep/d": "theirs"})
    wait_for_value(lambda: local_changes(pair), ["b", "large", "own", "own/file"])
    assert history(pair) == [("a", "replaced", "n1")]
    assert on_n2(pair, "verify", "--repair")["repaired"] == ["b", "large", "own", "own/file"]
    pair.wait_for_files(FILES | theirs)

    on_n2(pair, "recover")
    wait_for_value(lambda: local_changes(pair), ["a", "large", "own", "own/file"])
    assert ((pair.two / "a").read_text(), (pair.two / "large").read_bytes()) == ("mine\n", A)
    assert texts(pair.one) == FILES | theirs

    pair.bridge.stop()
    (pair.two / "large").unlink()
    (pair.two / "b").unlink()
    pair.bridge.start()
    wait_for_value(lambda: local_changes(pair), ["a", "b", "own", "own/file"])
    pair.bridge.stop()
    pair.bridge.words.remove("--receive-only")
    pair.bridge.start()
    pair.wait_for_files(FILES | theirs | {"a.conflict-n2": "mine\n", "own/file": "own\n"})


@pytest.mark.parametrize("may_report", [False, True])
def test_receive_only_needs_no_write_grant(bridges, may_report):
    """A user who may only read the keyspace gets small and large files, also over files that were there before."""
    one, two = (bridges.directory / it / "sites" for it in ("n1", "n2"))
    write(one, FILES)
    write(two, {"a": "a", "b": "image", "only": "here"})
    (one / "large").write_text(large := "x" * 300_000)
    bridges.start("n1", "files", one)
    with bridges.cluster.connect("n2") as node:
        grants = [f"read --keyspace {bridges.keyspace}", *["write --keyspace bridges"] * may_report]
        (password := bridges.directory / "password").write_text(add_user(node, bridges.keyspace, *grants))
    bridge = bridges.start(
        "n2", "files", two, "--receive-only", prefix=("env", f"PEERNODE_PASSWORD_FILE={password}")
    )
    wait_for_value(lambda: texts(two), FILES | {"large": large, "only": "here"})
    shutil.rmtree(one / "sub")
    (one / "large").replace(one / "b")
    wait_for_value(lambda: texts(two), {"a": "a", "b": large, "only": "here"})
    assert ("lacks the grant" in bridge.output) != may_report
    assert ("changed only on n2: only" in bridges.command("files", "status").stdout) == may_report
