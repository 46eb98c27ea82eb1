"""The merge decisions of `peernode files`, under schedules that can be replayed."""

import pytest

from peernode.bridges.files import merge
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.history.archive import Archive
from peernode.bridges.files.history.keeper import VersionKeeper
from peernode.bridges.files.path_versions import FILE, body_of, rank
from peernode.bridges.files.safeguards import power_loss
from peernode.bridges.versions import StoredVersions, nearest_ancestors

from ..mutation import caught_by, mutants_of
from .outcomes import outcome_of
from .simulation import NAME, in_new_home, play, simulation_in

pytestmark = pytest.mark.fast


THREE_EDITS_AND_A_DELETE = "n2:edit n3:edit n1:edit n1>n3 n3:run n3:run n1:delete"
TWO_EDITS_LIST_EACH_OTHER = f"{THREE_EDITS_AND_A_DELETE} n2>n1 n3>n2 n2:run n2:run n3>n1 n1:run n1:run"
AN_EDIT_AND_ITS_DELETE_LIST_EACH_OTHER = (
    f"{THREE_EDITS_AND_A_DELETE} n1>n3 n3>n1 n2>n1 n1:run n1>n3 n3:run n2>n3 n3:run n3>n2 n2:run n2:run "
    "n2>n1 n2>n3 n3:run n1>n2 n2:run n2:run n3>n2 n2:run"
)
CYCLES = pytest.mark.parametrize(
    "script", [TWO_EDITS_LIST_EACH_OTHER, AN_EDIT_AND_ITS_DELETE_LIST_EACH_OTHER], ids=["edits", "delete"]
)


@CYCLES
def test_a_conflict_that_was_resolved_in_opposite_ways_converges(tmp_path, script):
    """Two bridges saw different siblings, so each result lists the other as obsolete. The deleted edit stays gone."""
    assert {"n2 at 1", "n3 at 2"} == set(outcome_of(tmp_path, script).values())


def test_a_deleted_edit_does_not_return_by_winning_a_conflict_elsewhere(tmp_path):
    """A deleted edit stays deleted, even if it wins a conflict on a node that has not seen the delete.

    On n3, n1's edit wins against n2's. On n1, which has deleted its edit, n2's edit wins against the delete.
    """
    files = outcome_of(tmp_path, "n2:edit n1:edit n1>n3 n1:delete n2>n1 n1:run n2>n3 n3:run")
    assert files[NAME] == "n2 at 1"
    assert set(files.values()) == {"n2 at 1"}


def test_a_copy_from_an_old_image_does_not_win_against_a_delete_that_arrives_later(tmp_path):
    """A file stays deleted even if a disconnected node has an old copy of its content and sends it."""
    with simulation_in(tmp_path) as simulation:
        n1, _, n3 = simulation.machines
        content = n1.edit(NAME)
        n1.run_bridge()
        n1.delete(NAME)
        n1.run_bridge()
        simulation.replaced.add(n3.edit(NAME))
        (n3.root / NAME).write_text(content)
        n3.run_bridge()
        assert simulation.settle() == {}


@pytest.mark.seeds(300, sample=50, fast=2)
def test_directories_converge_and_no_edit_is_lost(tmp_path, seed):
    """Directories converge without losing an edit under concurrent edits, deletes, power cuts and reordering."""
    play(tmp_path, seed)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("n1:edit n1>n2 n2:run n1:cut", {NAME: "n1 at 1"}),
        ("n1:edit n1>n2 n2:run n2:edit n2:cut", {NAME: "n2 at 2"}),
        ("n1:edit n1:delete n1:cut", {}),
        ("n1:edit n1>n2 n2:run n2:write n2:cut", {NAME: "n1 at 1", f"{NAME}.conflict-n2": ""}),
    ],
    ids=["new file", "edit", "delete", "unseen edit"],
)
def test_a_power_cut_does_not_spread(tmp_path, script, expected):
    """What a bridge has sent survives on its own disk, and a file that was emptied before that replaces nothing."""
    assert outcome_of(tmp_path, script) == expected


@pytest.mark.parametrize(
    ("change", "expected"), [("edit", {NAME: "n2 at 2"}), ("delete", {}), ("touch", {NAME: "n1 at 1"})]
)
def test_a_touch_never_wins_a_conflict(tmp_path, change, expected):
    """A later `touch` on another machine neither displaces a change nor causes a conflict copy."""
    assert outcome_of(tmp_path, f"n1:edit n1>n2 n2:run n2:{change} n1:touch") == expected
    assert len({it.stat().st_mtime_ns for it in tmp_path.glob(f"n?/{NAME}")}) == len(expected)


@pytest.mark.long
def test_the_same_seed_gives_the_same_files(tmp_path_factory):
    """A failing seed can be replayed."""
    first, second = (play(tmp_path_factory.mktemp("run"), 1) for _ in range(2))
    assert first == second != {}


def decide_as_version_0_2(stored):
    """Resolve a conflict as release 0.2 does.

    The winner does not list the losers' ancestors, and the highest rank wins in a cycle.
    """
    winner, *others = sorted(stored.current, key=rank, reverse=True)
    past = nearest_ancestors(
        sorted(it.change for it in stored.versions if it.change != winner.change), winner.past
    )
    return winner._replace(past=past), [it for it in others if body_of(it).kind == FILE]


@CYCLES
def test_a_cycle_that_released_bridges_made_converges(tmp_path, monkeypatch, script):
    """If a bridge's version and the stored version list each other as ancestors, the bridge accepts
    the stored one.
    """
    monkeypatch.setattr(merge, "resolve_siblings", decide_as_version_0_2)
    assert set(outcome_of(tmp_path, script).values()) >= {"n2 at 1", "n3 at 2"}


@caught_by(in_new_home(outcome_of, AN_EDIT_AND_ITS_DELETE_LIST_EACH_OTHER), "the bridges never stop writing")
@caught_by(in_new_home(outcome_of, TWO_EDITS_LIST_EACH_OTHER), "the bridges never stop writing")
def resends_in_a_cycle(patch):
    """A bridge resends its version whenever that lists all stored versions as ancestors."""
    patch.setattr(merge, "resolve_siblings", decide_as_version_0_2)
    patch.setattr(
        StoredVersions, "has_lost", lambda stored, _, past: all(it.change in past for it in stored.versions)
    )


@caught_by(in_new_home(outcome_of, "n1:edit n2:edit"), "edits were lost")
def makes_no_conflict_copies(patch):
    """The loser of a conflict is discarded."""
    patch.setattr(merge.PathMerger, "_conflict_copies", lambda *_: [])


@caught_by(in_new_home(outcome_of, "n1:edit n2:edit"), "the directories differ")
def writes_no_files(patch):
    """Other machines' edits are not written to the directory."""
    patch.setattr(merge.PathMerger, "_write", lambda *_: [])


@caught_by(in_new_home(outcome_of, "n1:edit n1>n2 n2:run n1:cut"), "edits were lost")
def records_unsynced_names(patch):
    """A file is synced before it is sent, but its directory is not."""
    patch.setattr(SyncedDirectory, "sync", lambda _: None)


@caught_by(in_new_home(outcome_of, "n1:edit n1>n2 n2:run n1:cut"), "edits were lost")
def records_unsynced_data(patch):
    """Only the directory of a file is synced before the file is sent, and an emptied file counts as an edit."""
    patch.setattr(SyncedDirectory, "sync_change", lambda directory, path, _: directory._unsynced.add(path))
    patch.setattr(power_loss, "distrust_emptied_files", lambda *_: None)


@caught_by(in_new_home(outcome_of, "n1:edit n1>n2 n2:run n1:delete"), "contents cannot be recovered")
def keeps_no_history(patch):
    """No replaced version is kept."""
    patch.setattr(VersionKeeper, "keep", lambda *_, **__: None)


@caught_by(
    in_new_home(outcome_of, "n1:edit n1>n2 n2:run n1:delete n2:delete"), "contents cannot be recovered"
)
def keeps_only_what_others_replace(patch):
    """A version that a local user overwrites is not kept."""
    patch.setattr(merge.PathMerger, "_keep_overwritten", lambda *_: None)


@caught_by(in_new_home(outcome_of, "n1:edit n1>n2 n2:run n1:delete n1>n2 n2:run n2:cut"), "n2 has not kept")
def does_not_sync_the_history(patch):
    """The name of a kept version is not synced before the version is replaced."""
    patch.setattr(Archive, "_adopt", lambda *_: None)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
