"""The sender and the copies keep the invariants of simulation.py, and each safeguard has a mutant."""

import sqlite3
import zlib
from functools import partial

import pytest

from peernode.bridges.sql_keep.copies.standby import LocalCopy
from peernode.bridges.sql_keep.passive.file_mark import FileMark
from peernode.bridges.sql_keep.passive.recent_pages import RecentPages
from peernode.bridges.sql_keep.sender import sender, succession
from peernode.bridges.sql_keep.sender.file_comparison import Trace
from peernode.bridges.sql_keep.sender.sender import Sender
from peernode.bridges.sql_keep.sender.stored_versions import StoredVersions
from peernode.bridges.sql_keep.sender.succession import Succession
from peernode.bridges.sql_keep.shared import sender_state, sent_store
from peernode.bridges.sql_keep.shared.base_image import pack_chunk
from peernode.bridges.sql_keep.shared.page_checksums import page_checksum
from peernode.bridges.sql_keep.shared.sender_state import SenderFiles, SenderState
from peernode.bridges.sql_keep.shared.sent_format import (
    Commit,
    ImageRecord,
    LogRecord,
    pack,
    position_of,
    record_key,
)
from peernode.bridges.sql_keep.shared.sent_store import Epoch, SentStore
from peernode.bridges.sql_keep.shared.tamper_detection import FileTampered

from ..mutation import Seeded, after_init, caught_by, mutants_of, noop, scripts_of, wrap
from . import scripts
from .conftest import on_member_and_leaf
from .nodes import KEYSPACE, Node
from .schedules import play
from .simulation import PAGE_BYTES, read, simulated

pytestmark = pytest.mark.fast

RANDOM = Seeded(play, range(60))


def forge_image(node, pages, checksums=None, count=None, page_bytes=PAGE_BYTES, mode=0o644):
    """Store an image with the highest fence, as a stolen sender could."""
    checksums = checksums or [page_checksum(*it) for it in enumerate(pages, 1)]
    with node.upload(0):
        node.add(pack_chunk(pages, checksums))
    total = checksums[0] ^ checksums[1]
    record = ImageRecord(1 << 62, "thief", page_bytes, mode, Commit(count or 2, total, 1, 1), [total])
    node.put(b"image/x", node.finish().packed + pack(record), KEYSPACE)


def forge_record(node, numbers, content, pages=2):
    epoch = SentStore(node, KEYSPACE).epochs()[0]
    record = LogRecord(epoch.fence, numbers, content, Commit(pages, 1, 1, 1))
    node.put(record_key(epoch.id, epoch.records), pack(record), KEYSPACE)


def first_page(simulation):
    return simulation.shop.file.first_page


ZEROS = bytes(PAGE_BYTES)
FORGERIES = {
    "no database": lambda it: forge_image(it.shop.node, [ZEROS, ZEROS]),
    "false checksums": lambda it: forge_image(it.shop.node, [first_page(it), ZEROS], [1, 2]),
    "zero checksums": lambda it: forge_image(it.shop.node, [ZEROS, ZEROS], [7, 7]),
    "page count": lambda it: forge_image(it.shop.node, [ZEROS, ZEROS], count=(1 << 32) - 1),
    "page size": lambda it: forge_image(it.shop.node, [ZEROS, ZEROS], page_bytes=0),
    "page number": lambda it: forge_record(it.shop.node, [1 << 31], zlib.compress(ZEROS)),
    "growth": lambda it: forge_record(it.shop.node, [], zlib.compress(b""), 1 << 31),
    "expansion": lambda it: forge_record(it.shop.node, [2], zlib.compress(bytes(1 << 22))),
    "no zlib": lambda it: forge_record(it.shop.node, [2], b"junk"),
    "junk": lambda it: it.shop.node.put(b"image/y", b"\x91" * 5000, KEYSPACE),
}


def forged(name):
    with simulated() as simulation:
        simulation.shop.write(size=3000)
        simulation.end()
        FORGERIES[name](simulation)
        simulation.sync()
        for office in simulation.offices:
            try:
                office.run()
            except (sqlite3.DatabaseError, FileTampered) as error:
                raise AssertionError(f"committed: {error}") from None
            assert office.store.head().pages < 100, "bounded: a record has enlarged the file"
        simulation.check_copies(read(simulation.shop.path))


@pytest.mark.parametrize("name", FORGERIES)
@on_member_and_leaf
def test_a_forged_record_leaves_the_copies_alone(name):
    """The copies keep their last version."""
    forged(name)


def test_a_copy_takes_no_special_permissions():
    """Only its owner may write a copy, whatever mode the sender names."""
    with simulated() as simulation:
        simulation.shop.write()
        simulation.shop.path.chmod(0o6777)
        simulation.end()
        assert simulation.offices[0].path.stat().st_mode & 0o7777 == 0o644


@pytest.mark.seeds(300, sample=10, fast=1, pinned=(75, 110, 232))
def test_random_faults(seed):
    """The invariants hold wherever transfers stop, bridges die, disks fill and machines are replaced."""
    play(seed)


@caught_by(scripts.rows_without_blobs, "whole")
def deletes_without_a_confirmation(patch):
    """An epoch is deleted as soon as there is a later one."""
    patch.setattr(SentStore, "is_held_elsewhere", lambda *_: True)


@caught_by(scripts.rows_without_blobs, "whole")
def confirms_the_row_alone(patch):
    """The record of an image counts as held without its blob."""
    patch.setattr(Node, "confirms_blob", lambda *_: True)


@caught_by(scripts.stalled_link, "bounded")
def begins_epochs_without_a_confirmation(patch):
    """A new image does not wait for the last one."""
    wrap(patch, Sender, "_publish", lambda publish, it, _, epochs: publish(it, None, epochs))


@caught_by(scripts.offline, "bounded")
def logs_while_offline(patch):
    """The sender does not notice that it is cut off."""
    patch.setattr(SentStore, "is_cut_off", lambda _: False)


@caught_by(scripts.long_run, "bounded")
def never_reuses_keys(patch):
    """Each epoch has a new id, and leaves its own tombstones."""
    patch.setattr(Sender, "_free_id", lambda it, *_: it._id_prefix + it._random.randbytes(6).hex().encode())


@caught_by(scripts.image_overtakes, "whole|committed")
def reads_records_of_any_epoch(patch):
    """A record that an earlier epoch has left under the same key counts."""
    patch.setattr(Epoch, "parse", lambda _, value: sent_store.unpack_record(value))


@caught_by(RANDOM, "whole|committed|newest")
def commits_each_record(patch):
    """The first records of a transaction count without the last one."""

    def append(original, it, *arguments):
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(sender, "LogRecord", lambda *fields: LogRecord(*fields[:3], it._commit()))
            original(it, *arguments)

    wrap(patch, Sender, "_append", append)


@caught_by(scripts.deletes_overtake, "forward")
def follows_a_shortened_log(patch):
    """A copy takes whatever version its node has."""
    patch.setattr(LocalCopy, "_would_go_back", noop)


@caught_by(scripts.power_cut, "newest")
def sends_unsynced_commits(patch):
    """The file is not synced before its pages are sent."""
    after_init(patch, Sender, lambda it: setattr(it._file, "sync", noop))


@caught_by(scripts.older_file, "forward")
def accepts_an_older_file(patch):
    """A file is never taken for an old one."""
    patch.setattr(succession, "is_older", noop)


@caught_by(scripts.older_file, "newest")
@caught_by(scripts.missing_file, "newest")
def forgets_a_refusal(patch):
    """A file that was refused is judged again at the next start."""
    after_init(patch, Sender, lambda it: vars(it._state).update(is_refused=False, was_missing=False))


@caught_by(scripts.older_file_of_equal_size, "kept")
@caught_by(scripts.lost_machine, "newest")
def replaces_without_saving(patch):
    """The cluster's version is not saved before a doubtful file replaces it."""
    patch.setattr(Succession, "_save_current", noop)
    patch.setattr(Succession, "_save_epoch", lambda *_: True)


@caught_by(scripts.older_file_from_an_earlier_epoch, "newest")
def ignores_missing_rows(patch):
    """Only the size of a file makes it doubtful."""
    needs_no_evidence(patch)
    patch.setattr(succession, "holds_less", noop)


@caught_by(scripts.older_file_that_has_grown_again, "newest")
def ignores_row_ids(patch):
    """A file with more rows counts as newer."""
    needs_no_evidence(patch)
    patch.setattr(succession, "lacks_last_rows", noop)


@caught_by(scripts.older_file_after_updates, "newest")
def ignores_the_mark(patch):
    """The change counter and the inode of the last version are not compared."""
    needs_no_evidence(patch)
    patch.setattr(FileMark, "may_follow", lambda *_: True)


@caught_by(scripts.older_file_with_one_lost_row, "newest")
def needs_no_evidence(patch):
    """A file that has changed without a sender counts as newer unless something speaks against it."""
    patch.setattr(StoredVersions, "find_last_change", lambda *_: Trace.PRESENT)


@caught_by(scripts.older_file_after_further_updates, "newest")
def keeps_no_rows(patch):
    """Only the latest version before unwatched changes is kept, which the next start replaces."""
    patch.setattr(Succession, "_keep_replaced_rows", noop)


@caught_by(scripts.updates_without_a_sender, "newest")
def takes_no_precaution(patch):
    """A version is kept only if there is evidence against the file."""
    patch.setattr(Succession, "_keep_as_precaution", noop)


@caught_by(scripts.late_volume, "newest")
def never_forgives_an_absence(patch):
    """A file that was missing counts as another one when it is back."""
    patch.setattr(FileMark, "is_same_file", noop)


@caught_by(scripts.lost_home, "forward|newest")
def continues_with_any_file(patch):
    """After the loss of its home, a sender does not compare the rows."""
    patch.setattr(succession, "has_all_rows", lambda *_, **__: True)


@caught_by(scripts.sales_during_an_image, "newest")
def remembers_no_pages(patch):
    """The pages that have just changed are read from the file again."""
    patch.setattr(RecentPages, "get", noop)


@caught_by(scripts.deletes_before_each_start, "bounded")
def keeps_every_saved_version(patch):
    """No saved version is ever replaced."""
    patch.setattr(sender_state, "SENT_VERSIONS_SAVED_MAX", 100)


@caught_by(scripts.restarts, "bounded")
def stores_an_image_at_each_start(patch):
    """A new process does not inherit the log."""
    patch.setattr(Sender, "_prepare_to_inherit", noop)


@caught_by(scripts.restarts, "whole|newest|bounded")
def deletes_an_inherited_log(patch):
    """The records of an obsolete epoch are deleted although the next one has inherited them."""
    patch.setattr(sent_store, "position_of", lambda *row: (it := position_of(*row)) and (it[0], 0))


@caught_by(scripts.old_disk, "newest")
@caught_by(scripts.first_senders_meet, "newest")
@caught_by(scripts.lost_machine, "newest")
def ignores_other_senders(patch):
    """Every epoch counts as the sender's own."""
    patch.setattr(SenderState, "may_replace", lambda *_: True)


@caught_by(scripts.old_disk_within_an_epoch, "newest")
def remembers_only_epochs(patch):
    """The sender does not compare the length of its log with what it has written."""
    wrap(patch, SenderState, "may_replace", lambda original, it, fence, _: original(it, fence, 0))


@caught_by(partial(forged, "no database"), "committed")
def trusts_the_senders_pages(patch):
    """Pages are applied if the file checksum matches."""
    patch.setattr(SentStore, "confirms", lambda _, pages, head: pages.matches(head))


@caught_by(partial(forged, "growth"), "bounded")
def trusts_the_page_count(patch):
    """A record may name any page."""
    patch.setattr(sent_store, "pages_max", lambda _: 1 << 32)


@caught_by(RANDOM, "application")
def keeps_its_state_beside_the_file(patch):
    """The sender writes a sidecar file."""
    patch.setattr(SenderFiles, "save", lambda it, state: sender_state.write_sidecar(it._database, state))


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize(
    "script", [it for it in scripts_of(MUTANTS) if not isinstance(it, partial)], ids=lambda it: it.__name__
)
@on_member_and_leaf
def test_script(script):
    """The scripts that catch the mutants pass on the real code."""
    script()


@pytest.mark.rotating
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
