"""Tests of `peernode files`, which synchronizes a directory across nodes."""

import json
import os
import subprocess

import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.path_versions import FILE, LINK, PathState
from peernode.bridges.versions import ItemVersion

from ...waiting import wait_until
from ..redis.servers import require_program
from .files import EDITORS, contents, play
from .running import TIMEOUT_S, BridgeProcess


def start_pair(bridges, files=None, **how):
    one, two = (bridges.directory / node / "etc" for node in ("n1", "n2"))
    one.mkdir()
    for name, text in (files or {"a": "a", "b": "b"}).items():
        (one / name).write_text(text)
    for it in (one, two):
        bridges.start(it.parent.name, "files", it, **how)
    wait_until_equal(one, two)
    return one, two


def wait_until_equal(one, two):
    wait_until(lambda: contents(one) == contents(two), TIMEOUT_S, "equal directories")


def wait_for_files(root, expected):
    wait_until(
        lambda: {name: it.decode() for name, (_, it) in contents(root).items()} == expected,
        TIMEOUT_S,
        str(expected),
    )


def status(bridges):
    return json.loads(bridges.command("files", "status", "--keyspace", bridges.keyspace, "--json").stdout)


@pytest.mark.long(except_for=["0"])
@pytest.mark.parametrize("seed", range(4))
def test_directories_converge_after_faults_without_losing_edits(bridges, seed):
    """After random faults, no file is partially written, and each losing edit is kept as a conflict copy."""
    play(bridges, seed)


def test_remote_directory_arrives_despite_a_brief_local_change(bridges):
    """A path that changes during its merge is merged again, even if the change is undone before the next scan."""
    one, two = start_pair(bridges, changes=("directory_flickers",))
    (one / "new").mkdir()
    wait_until_equal(one, two)


def test_editors_git_and_rsync_cause_no_conflicts(bridges):
    """Changes made by editors, git and rsync replicate without conflicts.

    Modes, links and empty directories are replicated, but `.git` is not. The reload command runs only on the
    receiving machine.
    """
    require_program("git", "git"), require_program("rsync", "rsync")
    ran = bridges.directory / "ran"
    one, two = start_pair(bridges, run=("sh", "-c", f"echo $PPID >>{ran}"))
    for number, editor in enumerate(EDITORS):
        editor(one / "a", b"saved by editor %d" % number)
        wait_until_equal(one, two)
    git = "git -c user.name=a -c user.email=a@example.org"
    for line in (
        f"git init -qb one; mkdir -m 700 d e; echo 1 >d/x; ln -s d/x l; chmod 750 a; git add .; {git} commit -qm 1",
        f"git checkout -qb two; git rm -rq d l; echo 2 >d; mkdir l; echo 3 >l/y; git add .; {git} commit -qm 2",
        "git checkout -q one",
        "git checkout -q two",
        "mkdir -p ../new/deep; echo 4 >../new/deep/z; echo 5 >../new/a; rsync -a --delete --exclude .git ../new/ .",
    ):
        subprocess.run(["sh", "-ec", line], cwd=one, check=True)
        expected = contents(one)
        wait_until(lambda expected=expected: contents(two) == expected, TIMEOUT_S, line)
        assert expected == contents(one)
    assert sorted(it.name for it in two.iterdir()) == ["a", "deep"]
    wait_until(lambda: ran.exists() and ran.read_text())
    assert {str(bridges.all[1].process.pid)} == set(ran.read_text().split())


@pytest.mark.long(except_for=[""])
@pytest.mark.parametrize("mutant", ["", "losers_dropped"])
def test_concurrent_edits_create_a_conflict_copy(bridges, mutant):
    """The earlier of two concurrent edits is kept as a conflict copy. The mutant loses it.

    An edit wins against a concurrent delete, and a new file wins against the removal of its directory.
    """
    one, two = start_pair(bridges, changes=tuple(filter(None, [mutant])))
    (one / "d").mkdir()
    wait_until_equal(one, two)
    nodes = bridges.cluster.clients("n1", "n2")
    with bridges.split("n1"):
        (one / "a").write_text("earlier")
        os.utime(one / "a", (1000, 1000))
        (one / "b").unlink(), (one / "d").rmdir()
        for name in ("a", "b", "d/new"):
            (two / name).write_text("later")
        wait_until(lambda: b"folder" not in nodes[0].get("d", keyspace=bridges.keyspace).value)
        wait_until(lambda: nodes[1].get("d/new", keyspace=bridges.keyspace))
    expected = {"a": "later", "b": "later", "d": "", "d/new": "later"} | (
        {} if mutant else {"a.conflict-n1": "earlier"}
    )
    wait_for_files(one, expected), wait_for_files(two, expected)
    wait_until(
        lambda: (
            [(it["conflicts"], it["equal"]) for it in status(bridges)]
            == [([] if mutant else ["a.conflict-n1"], True)] * 2
        )
    )


@pytest.mark.parametrize("how", ["emptied", "exchanged", "empty_directory_believed"])
def test_suddenly_empty_directory_deletes_nothing(bridges, how):
    """The bridge logs a suddenly empty directory, and refills it once a file appears in it.

    The mutant instead deletes all files on the other machine.
    """
    one, two = start_pair(bridges, changes=(how,) * ("_" in how))
    if how == "exchanged":
        two.rename(two.with_name("away"))
        two.mkdir()
    else:
        (two / "a").unlink(), (two / "b").unlink()
    if "_" in how:
        wait_for_files(one, {})
        return
    bridges.all[1].wait_for_output("is suddenly")
    bridges.all[1].kill(), bridges.all[1].start()
    bridges.all[1].wait_for_output("is suddenly empty")
    (stale := two.with_name("stale")).write_text("stale")
    os.utime(stale, (1000, 1000))
    stale.rename(two / "b")
    for it in (one, two):
        wait_for_files(it, {"a": "a", "b": "b", "b.conflict-n2": "stale"})


@pytest.mark.fast
def test_bridge_resumes_after_restart(bridges):
    """Edits and deletes made on both machines while one bridge was down replicate after its restart.

    Deleting the last file in the directory replicates too.
    """
    one, two = start_pair(bridges, {"a": "a", "b": "b", "c": "c"})
    wait_until(lambda: [it["equal"] for it in status(bridges)] == [True, True])
    bridges.all[1].kill()
    (one / "a").unlink(), (two / "b").unlink(), (two / "c").write_text("new")
    bridges.cluster.restart(["n1"])
    bridges.all[1].start()
    wait_for_files(one, {"c": "new"}), wait_for_files(two, {"c": "new"})
    wait_until(lambda: [it["files"] for it in status(bridges)] == [1, 1])
    (one / "c").unlink()
    wait_for_files(two, {})


@pytest.mark.long
def test_unsupported_paths_are_reported_and_stay_local(bridges):
    """The status lists paths that cannot be synchronized, and they are not replicated.

    An ignore file may have a byte order mark and CRLF line endings, as Notepad saves it. Keys whose paths escape
    the directory are not written.
    """
    one, two = start_pair(bridges)
    (one / ".peernodeignore").write_bytes("\ufeff*.log\r\ncache/\r\n".encode())
    wait_until_equal(one, two)
    (one / "cache").mkdir(), (one / "cache/x").touch(), (one / "x.log").touch(), os.mkfifo(one / "pipe")
    (
        (one / "large~").touch(),
        os.truncate(one / "large~", (4 << 30) + 1),
        (one / "large~").rename(one / "large"),
    )
    (one / "out").symlink_to("../secret")
    odd = os.fsdecode(b"caf\xe9 \n\x1b")
    (node,) = bridges.cluster.clients("n3")
    for key, body in {
        "../escaped": PathState(FILE),
        ".git/config": PathState(FILE),
        "up": PathState(LINK, b"/etc"),
    }.items():
        node.put(key, ItemVersion(b"1", (), 1, "n3", body).packed, keyspace=bridges.keyspace)
    node.put("junk", "no version", keyspace=bridges.keyspace)
    (one / odd).write_text("odd")
    left_out = lambda: [[it["path"] for it in directory["left_out"]] for directory in status(bridges)]  # noqa: E731
    wait_until(
        lambda: left_out() == [["large", "out", "pipe", "up"], ["up"]] and (two / odd).exists(), TIMEOUT_S
    )
    assert ({".peernodeignore", "a", "b", odd}, ["etc"]) == (set(os.listdir(two)), os.listdir(two.parent))  # noqa: PTH208


@pytest.mark.long
def test_second_directory_on_the_same_keyspace_is_rejected(bridges):
    """A second directory cannot use the first one's keyspace, even while the first bridge is stopped.

    A mistyped subcommand does not create a directory.
    """
    first = BridgeProcess(bridges.directory / "log", "n1", ["files", str(bridges.directory / "n1")])
    first.wait_for_output("synchronizing /")
    assert first.stop() == 0
    for directory, words in (
        (bridges.directory / "n2", "is already synchronized with"),
        ("stauts", "does not exist"),
    ):
        refused = bridges.command("files", directory)
        assert (refused.returncode, words in refused.stderr) == (2, True)


def test_directory_is_not_merged_into_the_keyspace_of_its_neighbour(bridges):
    """A mixed-up --keyspace would give private files to all readers of the shared ones. A new keyspace is allowed."""

    def synchronize(name, keyspace):
        root = bridges.directory / name
        root.mkdir(exist_ok=True)
        (root / name).write_text(name)
        bridge = BridgeProcess(root.with_suffix(f".{keyspace}"), "n1", ["files", str(root), "-k", keyspace])
        wait_until(lambda: bridge.process.poll() is not None or "synchronizing /" in bridge.output)
        return bridge.stop(), "would merge" in bridge.output

    shared, private, new = (f"{bridges.keyspace}-{name}" for name in ("shared", "private", "new"))
    assert synchronize("shared", shared) == synchronize("private", private) == (0, False)
    assert synchronize("shared", private) == synchronize("private", shared) == (2, True)
    assert synchronize("shared", new) == synchronize("shared", shared) == (0, False)


def test_three_large_versions_of_a_file_all_stay(bridges):
    """Three concurrent versions of a file are all kept, although together they exceed one daemon response."""
    roots = [bridges.directory / node / "etc" for node in ("n1", "n2", "n3")]
    bridges.cluster.clients("n1")[0].create_keyspace(bridges.keyspace, "manual")
    nodes = bridges.cluster.clients("n1", "n2", "n3")
    wait_until(lambda: all(it.keyspace(bridges.keyspace)["defined"] for it in nodes))
    for number, node in enumerate(nodes):
        version = ItemVersion(
            bytes([number]), (), number, f"n{number + 1}", PathState(FILE, b"%d" % number * 230_000, 0o644)
        )
        node.put("a", version.packed, keyspace=bridges.keyspace, context="", acks=2)
    bridges.start("n1", "files", roots[0])
    wait_for_files(
        roots[0], {"a.conflict-n1": "0" * 230_000, "a.conflict-n2": "1" * 230_000, "a": "2" * 230_000}
    )


def test_conflict_copy_survives_when_its_path_is_also_in_conflict(bridges):
    """A losing version is kept even if the path of its conflict copy has a conflict of its own.

    The copy and the resolution of that conflict would be written under the same key in one batch.
    """
    root, (node,) = bridges.directory / "n1/etc", bridges.cluster.clients("n1")
    node.create_keyspace(bridges.keyspace, "manual")
    for key, text in (("a", b"1"), ("a", b"2"), ("a.conflict-n2", b""), ("a.conflict-n2", b"")):
        version = ItemVersion(
            os.urandom(8), (), int(text or 0), "n2", PathState(FILE, text, 0o644) if text else PathState()
        )
        node.put(key, version.packed, keyspace=bridges.keyspace, context="")
    bridges.start("n1", "files", root)
    wait_for_files(root, {"a": "2", "a.conflict-n2": "1"})


def test_file_is_sent_only_after_it_is_closed(bridges):
    """A file that is still open for writing is not sent, and does not delay a file written later."""
    one, two = start_pair(bridges)
    with (one / "slow").open("wb", buffering=0) as file:
        file.write(b"half")
        (one / "later").write_text("later")
        wait_for_files(two, {"a": "a", "b": "b", "later": "later"})
        file.write(b" and half")
    wait_for_files(two, {"a": "a", "b": "b", "later": "later", "slow": "half and half"})


@pytest.mark.parametrize("has_exchange", [True, False])
def test_an_edit_at_the_last_moment_is_not_overwritten(tmp_path, monkeypatch, has_exchange):
    """A local edit made just before the bridge writes the file is not lost.

    It becomes a conflict copy next to the incoming file, or stays in place if the incoming change is a delete.
    """
    if not has_exchange:
        monkeypatch.setattr("peernode.bridges.files.disk.directory_io.RENAMEAT2", None)
    directory = SyncedDirectory(tmp_path, "n1")
    for name, body in (("a", PathState(FILE, b"came", 0o644)), ("b", PathState())):
        (tmp_path / name).write_text("seen")
        seen = directory.read(name.encode()).summary
        (tmp_path / name).write_text("edit")
        directory.write(name.encode(), body, seen)
    wait_for_files(tmp_path, {"a": "came", "a.conflict-n1": "edit", "b": "edit"})
