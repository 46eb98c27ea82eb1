"""Tests of ignore files, symbolic links and the reload command of `peernode files`.

All bridges use one node, except in the test of reload loops, where machines are distinguished by their node.
"""

import os
import subprocess
from contextlib import closing

import pytest

from peernode.bridges.files.disk.directory_io import signature_of
from peernode.bridges.files.state_db import StateDb
from peernode.bridges.main_loop import _short_hash
from peernode.system import daemon_registry

from ...waiting import wait_until
from .directories import DirectoryPair
from .file_arrivals import await_text, round_trip, write
from .running import TIMEOUT_S


def test_ignore_files_keep_secrets_local(bridges):
    """Ignored files are not replicated.

    A subdirectory's ignore file applies too, even on a machine that only receives it when joining.
    """
    one, two = bridges.directory / "one", bridges.directory / "two"
    rules = {".peernodeignore": "local\n/*\n!/sites\n!/*.conf\n", "sites/.peernodeignore": "*.key\n"}
    write(one, {**rules, "sites/a": "a", "sites/local/key.pem": "secret", "sites/one.key": "secret"})
    write(two, {"sites/two.key": "secret"})
    (node,) = bridges.cluster.clients("n1")
    bridges.start("n1", "files", one)
    wait_until(lambda: node.get("sites/a", keyspace=bridges.keyspace), TIMEOUT_S)
    bridges.start("n1", "files", two)
    await_text(two / "sites/a", "a")
    round_trip(one, two, "1")
    keys = {it.key.decode() for it in node.scan(keyspace=bridges.keyspace)}
    assert keys == {*rules, "sites", "sites/a", "one.conf", "two.conf"}


UNCOVERING_CHANGES = {
    "edit": "echo '*.key' >.peernodeignore",
    "delete": "rm .peernodeignore",
    "nested exception": "echo '!.env' >app/.peernodeignore",
    "link": "ln -sf app/a .peernodeignore",
    "target of a link": "echo '*.key' >rules",
}


@pytest.mark.parametrize("change", UNCOVERING_CHANGES)
def test_another_machine_cannot_uncover_a_file(bridges, change):
    """The machine keeps its rules until someone there repeats the change. A repair does not count as that."""
    pair = DirectoryPair(bridges, {"app/a": "a", "rules": ".env\n", ".peernodeignore": ".env\n"})
    if change == "target of a link":
        subprocess.run("ln -sf rules .peernodeignore", shell=True, cwd=pair.one, check=True)
        wait_until((pair.two / ".peernodeignore").is_symlink, TIMEOUT_S)
    write(pair.two, {"app/.env": "secret"})
    subprocess.run(UNCOVERING_CHANGES[change], shell=True, cwd=pair.one, check=True)
    pair.bridge.wait_for_output("still hides app/.env")
    write(pair.two, {"tls.key": "secret"} if "*.key" in UNCOVERING_CHANGES[change] else {})
    round_trip(pair.one, pair.two, "refused")
    repaired = bridges.command(
        "files", "verify", pair.two, "--repair", "--keyspace", bridges.keyspace, node="n2"
    )
    assert "it hides app/.env" in repaired.stdout + repaired.stderr
    round_trip(pair.one, pair.two, "not repaired")
    assert not any(pair.node.get(it, keyspace=bridges.keyspace) for it in ("app/.env", "tls.key"))
    pair.shell(f"cd sites; {UNCOVERING_CHANGES[change]}")
    await_text(pair.one / "app/.env", "secret")


def test_a_created_directory_has_the_mode_of_its_source(bridges):
    """It has that mode before a file is in it, and follows a change. A directory that existed keeps its own."""
    one, two, three = (bridges.directory / it for it in ("one", "two", "three"))
    one.mkdir(0o700)
    three.mkdir(0o755)
    write(one, {"key": "secret"})
    for node, root in ("n2", two), ("n1", one), ("n3", three):
        bridges.start(node, "files", root).wait_for_output("synchronizing")
    for root, mode in (two, 0o700), (three, 0o755):
        await_text(root / "key", "secret")
        assert root.stat().st_mode & 0o777 == mode
    one.chmod(0o750)
    wait_until(lambda: two.stat().st_mode & 0o777 == 0o750, TIMEOUT_S)


def test_a_directory_arrives_with_its_sticky_bit(bridges):
    """Without the bit, any user of the other machine could delete the files of the others."""
    one, two = bridges.directory / "one", bridges.directory / "two"
    write(one, {"uploads/a": "a"})
    one.chmod(0o1770)
    (one / "uploads").chmod(0o1777)
    for node, root in ("n1", one), ("n2", two):
        bridges.start(node, "files", root).wait_for_output("synchronizing")
    await_text(two / "uploads/a", "a")
    assert [path.stat().st_mode & 0o7777 for path in (two, two / "uploads")] == [0o1770, 0o1777]
    for mode in 0o777, 0o1777, 0o1555:
        (two / "uploads").chmod(mode)
        wait_until(lambda mode=mode: (one / "uploads").stat().st_mode & 0o7777 == mode, TIMEOUT_S)


def state_path(pair):
    name = _short_hash(pair.node.status()["cluster_id"], "n2", pair.bridges.keyspace, str(pair.two))
    return daemon_registry.home() / ".files" / name


def test_a_sticky_bit_that_was_not_recorded_is_sent(bridges):
    """The state of 1.0 has the directory's stat signature with the bit, and its mode without it."""
    pair = DirectoryPair(bridges, {"uploads/a": "a"})
    (pair.two / "uploads").chmod(0o777)
    wait_until(lambda: (pair.one / "uploads").stat().st_mode & 0o7777 == 0o777, TIMEOUT_S)
    assert pair.bridge.stop() == 0
    (pair.two / "uploads").chmod(0o1777)
    signature = signature_of((pair.two / "uploads").stat())
    with closing(StateDb(state_path(pair))) as state:
        state.update([(b"uploads", state.get(b"uploads")._replace(signature=signature))])
    pair.bridge.start()
    wait_until(lambda: (pair.one / "uploads").stat().st_mode & 0o7777 == 0o1777, TIMEOUT_S)


def test_a_sticky_bit_that_was_not_applied_arrives(bridges):
    """1.0 has recorded the version, without the bit in its state or on its disk."""
    pair = DirectoryPair(bridges, {"uploads/a": "a"})
    (pair.one / "uploads").chmod(0o1777)
    wait_until(lambda: (pair.two / "uploads").stat().st_mode & 0o7777 == 0o1777, TIMEOUT_S)
    round_trip(pair.one, pair.two, "recorded")
    assert pair.bridge.stop() == 0
    (pair.two / "uploads").chmod(0o777)
    with closing(StateDb(state_path(pair))) as state:
        record = state.get(b"uploads")
        plain = record.local._replace(mode=0o777)
        signature = signature_of((pair.two / "uploads").stat())
        version = record.version._replace(body=plain)
        state.update([(b"uploads", record._replace(version=version, local=plain, signature=signature))])
    pair.bridge.start()
    wait_until(lambda: (pair.two / "uploads").stat().st_mode & 0o7777 == 0o1777, TIMEOUT_S)


def test_file_removed_while_ignored_is_not_deleted_elsewhere(bridges):
    """A file removed while ignored is restored once it is no longer ignored.

    An edit made while a file was ignored is then sent without a conflict. `local` stays ignored, and stays on both
    machines.
    """
    one, two = bridges.directory / "one", bridges.directory / "two"
    files = {"a.conf": "a", "d/removed.conf": "first", "d/edited.conf": "first", "e/local/key.conf": "key"}
    write(one, files)
    both = [bridges.start("n1", "files", it) for it in (one, two)]
    for name, text in files.items():
        await_text(two / name, text)
    rules = "d\nlocal\n"
    write(one, {".peernodeignore": rules})
    await_text(two / ".peernodeignore", rules)
    round_trip(one, two, "1")
    assert [it.stop() for it in both] == [0, 0]
    (two / "d/removed.conf").unlink()
    write(two, {"d/edited.conf": "second"})
    for it in both:
        write(one if it is both[0] else two, {".peernodeignore": "local\n"})
        it.start()
    await_text(two / "d/removed.conf", "first")
    await_text(one / "d/edited.conf", "second")
    round_trip(one, two, "2")
    for root in (one, two):
        assert sorted(it.name for it in (root / "d").iterdir()) == ["edited.conf", "removed.conf"]
        assert (root / "e/local/key.conf").read_text() == "key"


def test_absolute_links_into_the_directory_work_on_all_machines(bridges):
    """An absolute link into the synchronized directory resolves correctly on every machine.

    The directory is itself reached through a link, and has a different path on each machine.
    """
    one, two, empty, alias = (bridges.directory / it for it in ("one", "two", "empty", "nginx"))
    write(one, {"available/shop": "shop", "available/blog": "blog"})
    alias.symlink_to(one)
    for root, spelled in ((one, alias), (two, two)):
        (root / "enabled").mkdir(parents=True)
        (root / "enabled/shop").symlink_to(spelled / "available/shop")
    (one / "enabled/out").symlink_to(bridges.directory / "n1")
    (
        bridges.start("n1", "files", alias),
        bridges.start("n1", "files", two),
        bridges.start("n1", "files", empty),
    )
    for root in (two, empty):
        await_text(root / "enabled/shop", "shop")
    assert (empty / "enabled/shop").resolve() == (empty / "available/shop").resolve()
    round_trip(one, two, "1")
    assert [(it / "enabled/shop").readlink() for it in (one, two)] == [
        it / "available/shop" for it in (alias, two)
    ]
    bridges.all[0].wait_for_output(f"a link to {bridges.directory / 'n1'}, which is outside of the directory")

    (empty / "enabled/new").symlink_to("../available/blog")
    (empty / "enabled/new").rename(empty / "enabled/shop")
    for root in (one, two):
        await_text(root / "enabled/shop", "blog")
    round_trip(one, two, "2")
    assert [sorted(os.listdir(it / "enabled")) for it in (one, two)] == [["out", "shop"], ["shop"]]  # noqa: PTH208


@pytest.mark.long
@pytest.mark.parametrize("output", ["reloaded", "backup-$$"])
def test_reload_loop_is_throttled_and_reported(bridges, output):
    """A reload command that writes into the synchronized directory is throttled and reported.

    A user's edit still triggers a reload, and ignoring the command's output clears the warning.
    """
    one, two = bridges.directory / "one", bridges.directory / "two"
    write(one, {"a.conf": "1"})
    nodes = bridges.cluster.clients("n1", "n2")
    for node, root in (("n1", one), ("n2", two)):
        script = f"echo $$ >{root}/{output}; cp {root}/a.conf {root}.loaded"
        bridges.start(node, "files", root, run=("sh", "-c", script))

    def reasons():
        return " ".join(reason for node in nodes for reason in node.health()["reasons"])

    warning = wait_until(
        lambda: "keep reloading each other" in (it := reasons()) and it, TIMEOUT_S, "the warning"
    )
    assert output[:6] in warning and any(".peernodeignore" in it.output for it in bridges.all)
    write(one, {"a.conf": "2", ".peernodeignore": "reloaded\nbackup-*\n"})
    await_text(two.with_suffix(".loaded"), "2")
    wait_until(lambda: not reasons(), TIMEOUT_S, "healthy nodes")


def test_a_reload_command_that_keeps_failing_is_reported(bridges):
    """`health` reports a repeatedly failing reload command until the command succeeds."""
    one, two = bridges.directory / "one", bridges.directory / "two"
    write(one, {"a": "a"})
    (node,) = bridges.cluster.clients("n1")
    bridges.start("n1", "files", one)
    failing = bridges.start("n1", "files", two, run=("test", "-e", two / "fixed"))
    failing.wait_for_output("test failed")
    write(one, {"b": "b"})
    wait_until(lambda: "keeps failing with exit code 1" in str(node.health()["reasons"]), TIMEOUT_S)
    write(one, {"fixed": ""})
    wait_until(lambda: node.health()["healthy"], TIMEOUT_S)
