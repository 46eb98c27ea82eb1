"""`files`: a restored backup never replaces newer files, and new files are not mistaken for a backup."""

import os
from contextlib import closing, contextmanager, nullcontext

import pytest

from ...waiting import wait_until
from ..redis.servers import require_program
from .directories import DirectoryPair, suspended, texts, write
from .running import TIMEOUT_S, Bridges

FIRST = {"same": "same", "sub/same": "same", "sub/edited": "old", "sub/revoked": "key"}
LATER = {"same": "same", "sub/same": "same", "sub/edited": "new", "sub/added": "added"}
CONFLICT = {"sub/edited.conflict-n2": "old"}
BACKUP = "rm -rf backup; cp -a sites backup; tar cf backup.tar sites"

RESTORES = {
    "tar": "rm -rf sites && tar xf backup.tar",
    "tar over it": "tar xf backup.tar",
    "tar of a subdirectory": "rm -rf sites/sub && tar xf backup.tar sites/sub",
    "cp -a of a subdirectory": "rm -rf sites/sub && cp -a backup/sub sites/",
    "cp -a after rm": "rm -rf sites/* && cp -a backup/* sites/",
    "cp -a of the files": "rm sites/sub/* && cp -a backup/sub/* sites/sub/",
    "cp -r": "rm -rf sites && cp -r backup sites",
    "cp -r of a subdirectory": "rm -rf sites/sub && cp -r backup/sub sites/",
    "rsync": "rsync -a --modify-window=-1 --delete backup/ sites/",
    "mv": "rm -rf sites && mv backup sites",
    "mv of a subdirectory": "rm -rf sites/sub && mv backup/sub sites/",
}


@pytest.fixture(scope="module")
def shared(nodes, tmp_path_factory):
    with closing(Bridges(nodes, tmp_path_factory.mktemp("restores"))) as bridges:
        yield DirectoryPair(bridges, FIRST)


@pytest.fixture
def pair(shared):
    """The shared bridges, with the files `FIRST` and a backup of them on n2."""
    for name in texts(shared.one).keys() - FIRST.keys():
        (shared.one / name).unlink()
    write(shared.one, FIRST)
    shared.wait_for_files(FIRST)
    shared.shell(BACKUP)
    return shared


def change_later(pair):
    write(pair.one, {name: text for name, text in LATER.items() if text != "same"})
    (pair.one / "sub/revoked").unlink()
    pair.wait_for_files(LATER)


@contextmanager
def stopped(bridge):
    bridge.kill()
    try:
        yield
    finally:
        bridge.start()
        bridge.wait_for_output("synchronizing /")


@pytest.mark.long(except_for=["tar-suspended"])
@pytest.mark.parametrize(
    ("restore", "state"),
    [
        *((it, suspended) for it in RESTORES),
        *((it, stopped) for it in ("tar", "tar of a subdirectory", "rsync")),
        ("tar", nullcontext),
    ],
)
def test_a_restore_reverts_nothing(pair, restore, state):
    """Edits, new files and deletes made after a backup survive its restore. The old content is saved."""
    require_program("rsync", "rsync")
    change_later(pair)
    with state(pair.bridge):
        pair.shell(RESTORES[restore])
    pair.wait_for_files(LATER | CONFLICT)
    assert pair.saved()["sub/revoked"] == "key"


@pytest.mark.parametrize("restore", ["rsync", "cp -a of the files", "cp -r of a subdirectory"])
def test_a_restore_does_not_delete_a_file_that_is_the_only_later_change(pair, restore):
    """A restore does not delete a file added after the backup, even if nothing else has changed.

    No restored file is outdated, so the bridge must detect the restore from the directory or the unchanged files.
    """
    require_program("rsync", "rsync")
    write(pair.one, {"sub/added": "added"})
    pair.wait_for_files(FIRST | {"sub/added": "added"})
    with suspended(pair.bridge):
        pair.shell(RESTORES[restore])
    pair.wait_for_files(FIRST | {"sub/added": "added"})


@pytest.mark.parametrize(
    ("rollback", "kept"),
    [
        ("cp backup/sub/edited sites/sub/", {}),
        ("cp -p backup/sub/edited sites/sub/", {"sub/edited.conflict-n1": "new"}),
        ("mv backup/sub/edited sites/sub/", {"sub/edited.conflict-n1": "new"}),
    ],
)
def test_a_single_file_can_be_rolled_back(pair, rollback, kept):
    """Restoring a single file rolls it back on all machines.

    If the file keeps its old modification time, the newer content is saved as a conflict copy.
    """
    write(pair.one, {"sub/edited": "new"})
    pair.wait_for_files(FIRST | {"sub/edited": "new"})
    pair.shell(rollback)
    pair.wait_for_files(FIRST | kept)


def test_renumbered_files_are_not_mistaken_for_a_restore(pair):
    """Rotating numbered files is not mistaken for a restore, although each name gets older content."""
    for count in (1, 2, 3):
        write(pair.two, {str(count): f"rule {count}"})
        pair.wait_for_files(FIRST | {str(it): f"rule {it}" for it in range(1, count + 1)})
    with suspended(pair.bridge):
        pair.shell("cd sites; mv 3 4; mv 2 3; mv 1 2; printf new >1")
    pair.wait_for_files(FIRST | {"1": "new", "2": "rule 1", "3": "rule 2", "4": "rule 3"})


def test_a_restore_does_not_revert_a_mode_that_is_the_only_later_change(pair):
    """A restore does not undo a `chmod`, which would make a private file readable again on all machines."""
    (pair.one / "sub/revoked").chmod(0o700)
    pair.wait_for_files(FIRST)
    with suspended(pair.bridge):
        pair.shell(RESTORES["tar over it"])
    pair.wait_for_files(FIRST)
    assert {(it / "sub/revoked").stat().st_mode & 0o777 for it in (pair.one, pair.two)} == {0o700}


def test_removing_a_subdirectory_does_not_leak_files_ignored_elsewhere(pair):
    """A machine keeps a remotely deleted ignore file for as long as it hides a local file."""
    write(pair.one, shop := {"shop/.peernodeignore": "*.key"})
    pair.wait_for_files(FIRST | shop)
    write(pair.one, {"shop/tls.key": "secret"})
    pair.shell("rm -r sites/shop")
    pair.bridges.all[0].wait_for_output("still hides shop/tls.key")
    (pair.one / "shop/tls.key").unlink()
    pair.wait_for_files(FIRST)
    assert pair.node.get("shop/tls.key", keyspace=pair.bridges.keyspace) is None


def test_unknown_content_with_an_old_time_replaces_a_single_file(pair):
    """A file with unknown content and an old modification time wins, and the previous content is saved.

    The file may have been prepared long ago, or may come from a very old backup.
    """
    pair.shell("printf prepared >prepared; touch -d yesterday prepared; mv prepared sites/same")
    pair.wait_for_files(FIRST | {"same": "prepared"})
    assert pair.saved()["same"] == "same"


def test_documented_rollback_procedures_work(pair):
    """A user can roll back by renaming a conflict copy, moving a deleted file back, or running `cp -r`."""
    change_later(pair)
    pair.shell("cp -r backup/. sites/")
    pair.wait_for_files(LATER | FIRST)
    pair.shell(
        "mv sites/sub/revoked .; cp -p backup/sub/edited sites/sub/edited.conflict-n2; printf new >sites/sub/edited"
    )
    pair.wait_for_files(LATER | CONFLICT)
    with suspended(pair.bridge):
        pair.shell("mv revoked sites/sub/; mv sites/sub/edited.conflict-n2 sites/sub/edited")
    pair.wait_for_files(LATER | FIRST)


def test_edit_of_restored_file_keeps_the_unseen_newer_version(pair):
    """If a restored file is edited before the bridge reacts, the cluster's version becomes a conflict copy."""
    change_later(pair)
    with suspended(pair.bridge):
        pair.shell(f"{RESTORES['mv of a subdirectory']}; printf 'old, edited' >sites/sub/edited")
    pair.wait_for_files(LATER | {"sub/edited": "old, edited", "sub/edited.conflict-n1": "new"})


def test_a_new_release_wins_after_the_directory_was_emptied(pair):
    """Files deployed into an emptied directory win, even after the bridge has paused.

    Files that the new release lacks are restored from the cluster.
    """
    with suspended(pair.bridge):
        pair.shell("rm -r sites/*")
    status = wait_until(lambda: (it := pair.status())[1]["paused"] and it, TIMEOUT_S)
    assert [it["equal"] for it in status] == [False, False]
    assert "is suddenly" in status[1]["problems"][0]
    release = {"same": "release 2", "sub/edited": "release 2", "sub/new": "release 2"}
    with suspended(pair.bridge):
        write(pair.two, release)
    pair.wait_for_files(FIRST | release)


def test_an_ignore_file_and_empty_subdirectories_do_not_prevent_the_pause(pair):
    """The bridge treats a directory as emptied even if an ignore file and empty subdirectories remain.

    Commands that remove all files usually leave these.
    """
    write(pair.two, {".peernodeignore": "*.log"})
    pair.wait_for_files(expected := FIRST | {".peernodeignore": "*.log"})
    with suspended(pair.bridge):
        pair.shell("find sites/* -type f -delete")
    wait_until(lambda: pair.status()[1]["paused"], TIMEOUT_S)
    write(pair.two, {"same": "same"})
    pair.wait_for_files(expected)


def test_restored_ignore_file_does_not_leak_ignored_files(pair):
    """After a restore, the bridge applies the cluster's newer ignore rules before it sends any file."""
    write(pair.two, {".peernodeignore": "*.log"})
    pair.wait_for_files(FIRST | {".peernodeignore": "*.log"})
    pair.shell(BACKUP)
    write(pair.one, {".peernodeignore": "*.key"})
    pair.wait_for_files(FIRST | {".peernodeignore": "*.key"})
    write(pair.two, {"host.key": "secret"})
    with suspended(pair.bridge):
        pair.shell(RESTORES["tar over it"])
    wait_until((pair.one / ".peernodeignore.conflict-n2").exists, TIMEOUT_S)
    wait_until(lambda: pair.status()[0]["equal"], TIMEOUT_S)
    (pair.two / "host.key").unlink()
    assert pair.node.get("host.key", keyspace=pair.bridges.keyspace) is None


def test_a_subdirectory_that_was_moved_away_and_linked_is_not_deleted(pair):
    """Replacing a subdirectory with a link to its new location does not delete its files elsewhere.

    The files are skipped, and are restored when the link is removed.
    """
    with suspended(pair.bridge):
        pair.shell('mv sites/sub big; ln -s "$PWD/big" sites/sub')
    wait_until(lambda: pair.status()[1]["left_out_count"] == 4, TIMEOUT_S)
    pair.shell("rm sites/sub")
    pair.wait_for_files(FIRST)


def test_a_new_release_replaces_a_subdirectory(pair):
    """Replacing a subdirectory with a new release deletes the file that the release lacks.

    It is not mistaken for a restore, although an unchanged file keeps its old modification time.
    """
    with suspended(pair.bridge):
        pair.shell(
            "rm backup/sub/revoked; printf 'release 3' >backup/sub/edited; rm -r sites/sub; cp -a backup/sub sites/"
        )
    pair.wait_for_files({"same": "same", "sub/same": "same", "sub/edited": "release 3"})


def test_a_subdirectory_can_be_switched_back_to_other_files(pair):
    """Recreating a subdirectory with its earlier files is not mistaken for a restore.

    `git checkout` recreates a directory if the two branches have no file name in common there.
    """
    for name in ("one", "two", "one"):
        with suspended(pair.bridge):
            pair.shell(f"rm -r sites/sub; mkdir sites/sub; printf {name} >sites/sub/{name}")
        pair.wait_for_files({"same": "same", f"sub/{name}": name})


def test_new_content_in_a_replaced_directory_wins_and_the_old_content_is_kept(pair):
    """New content in a recreated directory wins, and the old content becomes a conflict copy.

    The new content may be a release, or just a default that an application has generated.
    """
    with suspended(pair.bridge):
        pair.shell("rm -r sites; mkdir sites; printf generated >sites/same")
    pair.wait_for_files(FIRST | {"same": "generated", "same.conflict-n1": "same"})


def test_a_machine_from_an_old_image_brings_no_deleted_file_back(bridges):
    """A machine cloned from an old image does not resurrect deleted files or directories.

    This holds even if a file has a new modification time. Files with different content are kept.
    """
    stays = {"same": "same", "sub/same": "same"}
    pair = DirectoryPair(bridges, stays | {"revoked": "key", "reused": "first", "retired/site": "site"})
    pair.shell("cp -a sites ../n3/sites; rm -r sites/revoked sites/reused sites/retired")
    pair.wait_for_files(stays)
    image = bridges.directory / "n3/sites"
    os.utime(image / "revoked")
    write(image, {"own": "own", "reused": "second"})
    bridges.start("n3", "files", image)
    pair.wait_for_files(expected := stays | {"own": "own", "reused.conflict-n3": "second"})
    wait_until(lambda: texts(image) == expected and not (image / "retired").exists(), TIMEOUT_S)
    assert (pair.saved(), (pair.one / "retired").exists()) == (
        {"revoked": "key", "retired/site": "site"},
        False,
    )
