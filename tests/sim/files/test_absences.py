"""No deleted file returns from a machine that has lost power, or has received only half of a sync."""

from operator import itemgetter

import pytest

from peernode.bridges import forgotten_deletes
from peernode.bridges.files import merge, state_db
from peernode.bridges.files.disk.directory_io import UnsupportedPath
from peernode.bridges.files.path_versions import PathRecord
from peernode.bridges.files.safeguards import old_deletes
from peernode.bridges.forgotten_deletes import HALF_SYNCED, HORIZON_KEY, UNEXPLAINED, ForgottenDeletes

from ..mutation import caught_by, despite, mutants_of, noop, wrap
from .absences import absence_in, play
from .simulation import NAME, in_new_home

pytestmark = pytest.mark.fast

RETURNED = "deleted contents have returned"


def without_horizon(rows):
    return [it for it in rows if it[0] != HORIZON_KEY]


def new_file_before_the_manifest(home, skips=False):
    """A file is deleted, purged and written again. The new version arrives while the old one is still stored."""
    with absence_in(home) as absence:
        absence.change("delete", NAME)
        absence.forget(purges=True)
        absence.change("edit", NAME)
        absence.away.replica.sync(absence.hub.replica, list)
        if skips:
            absence.skip()
        absence.edit_away("b.conf")
        blocked = dict(absence.away.blocked)
        absence.end()
        assert blocked == {NAME.encode(): old_deletes.MAYBE_RECREATED if skips else HALF_SYNCED}


def interrupted_write_between_two_deletes(home):
    """A file is deleted and created twice. The bridge has recorded only the first delete when the rest is skipped."""
    with absence_in(home) as absence:
        away = absence.away
        absence.change("delete", NAME)
        absence.end()
        absence.forget(purges=True)
        absence.change("edit", NAME)
        away.replica.sync(absence.hub.replica)
        away.kill()
        absence.change("delete", NAME)
        absence.forget(purges=True)
        absence.change("edit", NAME)
        away.replica.sync(absence.hub.replica, list)
        absence.skip()
        away.run_bridge()
        absence.end()


def interrupted_send_before_a_skip(home):
    """A new file is sent but not recorded. Its removal arrives without the horizon, and the rest is skipped."""
    with absence_in(home) as absence:
        away = absence.away
        away.edit("new.conf")
        away.kill()
        for machine in (absence.hub, absence.other):
            machine.replica.pull(away.replica)
        absence.settle_connected()
        absence.change("delete", "new.conf")
        absence.forget(purges=True)
        away.replica.sync(absence.hub.replica, without_horizon, has_tombstones=True)
        absence.skip()
        absence.edit_away("b.conf")
        absence.end()


def removal_before_the_horizon(home, purges, skips):
    """The removal of a file arrives as a delete or as a tombstone, and the sync breaks before the horizon."""
    with absence_in(home) as absence:
        absence.change("delete", NAME)
        absence.forget(purges=purges)
        absence.away.replica.sync(absence.hub.replica, without_horizon, has_tombstones=True)
        if skips:
            absence.skip()
        absence.edit_away("b.conf")
        blocked = dict(absence.away.blocked)
        absence.end()
        assert blocked == {NAME.encode(): UNEXPLAINED if skips else HALF_SYNCED}


def failure_before_the_delete(home, direction, failure, forgets, name="new.conf"):
    """A machine receives or sends an edit, and fails. The file is deleted before its bridge runs again."""
    with absence_in(home) as absence:
        away = absence.away
        if direction == "receives":
            absence.change("edit", name)
            away.replica.sync(absence.hub.replica)
        else:
            away.edit(name)
        if failure == "power cut":
            away.run_bridge()
            away.lose_power(itemgetter(0))
        else:
            away.kill()
        for machine in (absence.hub, absence.other):
            machine.replica.pull(away.replica)
        absence.settle_connected()
        absence.change("delete", name)
        if forgets:
            absence.forget(purges=True)
        assert name not in absence.end()


@pytest.mark.parametrize("skips", [False, True])
def test_a_conflict_in_half_of_a_sync_makes_no_copy(tmp_path, skips):
    """The bridge waits for the rest, says so, and sends the edit of another file."""
    new_file_before_the_manifest(tmp_path, skips)


def test_one_forgotten_delete_does_not_hide_another(tmp_path):
    """Both siblings follow the recorded delete, but one of them has been deleted too."""
    interrupted_write_between_two_deletes(tmp_path)


def test_an_interrupted_send_is_not_repeated_after_a_skip(tmp_path):
    """The bridge has no record of a version about which it could ask the daemon."""
    interrupted_send_before_a_skip(tmp_path)


@pytest.mark.long(except_for=["False-False"])
@pytest.mark.parametrize("purges", [False, True])
@pytest.mark.parametrize("skips", [False, True])
def test_a_removed_file_is_not_sent_again(tmp_path, purges, skips):
    """That holds even if the operator gives up the rest of the sync."""
    removal_before_the_horizon(tmp_path, purges, skips)


@pytest.mark.long(except_for=["a.conf-False-power cut-receives"])
@pytest.mark.parametrize("direction", ["receives", "sends"])
@pytest.mark.parametrize("failure", ["power cut", "kill"])
@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("name", [NAME, "new.conf"])
def test_a_failure_brings_no_deleted_file_back(tmp_path, direction, failure, forgets, name):
    """The bridge knows that the file is no new edit."""
    failure_before_the_delete(tmp_path, direction, failure, forgets, name)


@pytest.mark.seeds(200, sample=10, fast=1, pinned=(126, 127))
def test_no_deleted_file_returns_after_an_absence(tmp_path, seed):
    """Directories converge, no edit is lost and no deleted file returns, wherever syncs break."""
    play(tmp_path, seed)


@caught_by(in_new_home(removal_before_the_horizon, False, True), RETURNED)
@caught_by(in_new_home(removal_before_the_horizon, True, True), RETURNED)
def trusts_any_horizon(patch):
    """A removed version that is newer than the local horizon is sent again."""
    wrap(patch, ForgottenDeletes, "_explain", lambda explain, *arguments: (explain(*arguments)[0], {}))


@caught_by(in_new_home(new_file_before_the_manifest, True), RETURNED)
def resolves_any_conflict(patch):
    """After a skip, a version whose delete has not arrived becomes a conflict copy."""
    patch.setattr(ForgottenDeletes, "recreated_roots", lambda *_: set())


@caught_by(in_new_home(interrupted_write_between_two_deletes), RETURNED)
def expects_one_forgotten_delete(patch):
    """Siblings that follow a forgotten version are in a real conflict."""

    def roots(original, deletes, stored):
        return set() if stored.is_forgotten else original(deletes, stored)

    wrap(patch, ForgottenDeletes, "recreated_roots", roots)


@caught_by(in_new_home(interrupted_send_before_a_skip), RETURNED)
def takes_a_skip_for_a_sync(patch):
    """The local horizon counts as the cluster's, although a member's writes are missing."""
    patch.setattr(forgotten_deletes, "has_all_writes", lambda _: True)


@caught_by(despite(trusts_any_horizon, in_new_home(removal_before_the_horizon, False, False)), RETURNED)
@caught_by(despite(resolves_any_conflict, in_new_home(new_file_before_the_manifest)), RETURNED)
def ignores_half_syncs(patch):
    """Conflicts are resolved, and missing versions are sent again, in the middle of a sync."""
    patch.setattr(forgotten_deletes, "is_half_synced", lambda *_: False)


@caught_by(in_new_home(new_file_before_the_manifest), "an edit was not sent")
def waits_with_everything(patch):
    """A half-synced bridge sends nothing."""

    def plan(original, merger, *arguments):
        if merger._store.is_half_synced():
            raise UnsupportedPath(HALF_SYNCED)
        original(merger, *arguments)

    wrap(patch, merge.PathMerger, "_plan", plan)


@caught_by(in_new_home(failure_before_the_delete, "receives", "power cut", True), RETURNED)
@caught_by(in_new_home(failure_before_the_delete, "sends", "power cut", True), RETURNED)
def does_not_sync_its_state(patch):
    """A power cut undoes commits of the state database."""
    patch.setattr(state_db, "SCHEMA", state_db.SCHEMA.replace("synchronous=FULL", "synchronous=NORMAL"))


@caught_by(in_new_home(failure_before_the_delete, "receives", "kill", True), RETURNED)
def overlooks_an_interrupted_write(patch):
    """Only a version that was recorded after it was written can count as deleted."""
    patch.setattr(old_deletes, "lost_incoming", noop)


@caught_by(in_new_home(failure_before_the_delete, "sends", "kill", True), RETURNED)
def repeats_an_interrupted_send(patch):
    """A send of which the keyspace shows no trace has always failed."""
    patch.setattr(PathRecord, "unconfirmed_send_ms", lambda *_: 0)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
