"""The sender and the copies keep the invariants of simulation.py, and each safeguard has a mutant."""

import sqlite3
import zlib
from functools import partial

import pytest

from peernode.bridges.sql_keep.copies.standby import LocalCopy
from peernode.bridges.sql_keep.passive.file_mark import FileMark
from peernode.bridges.sql_keep.passive.recent_pages import RecentPages
from peernode.bridges.sql_keep.sender import sender, succession
from peernode.bridges.sql_keep.sender.previous_version import PreviousVersion
from peernode.bridges.sql_keep.sender.sender import Sender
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
from peernode.bridges.sql_keep.shared.sent_store import Edition, SentStore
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
    edition = SentStore(node, KEYSPACE).editions()[0]
    record = LogRecord(edition.fence, numbers, content, Commit(pages, 1, 1, 1))
    node.put(record_key(edition.id, edition.records), pack(record), KEYSPACE)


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


@pytest.mark.seeds(300, sample=5, fast=1, pinned=(75, 110, 199, 232))
def test_random_faults(seed):
    """The invariants hold wherever transfers stop, bridges die, disks fill and machines are replaced."""
    play(seed)


@caught_by(scripts.rows_without_blobs, "whole")
def deletes_without_a_confirmation(patch):
    """An edition is deleted as soon as there is a later one."""
    patch.setattr(SentStore, "is_held_elsewhere", lambda *_: True)


@caught_by(scripts.rows_without_blobs, "whole")
def confirms_the_row_alone(patch):
    """The record of an image counts as held without its blob."""
    patch.setattr(Node, "confirms_blob", lambda *_: True)


@caught_by(scripts.stalled_link, "bounded")
def begins_editions_without_a_confirmation(patch):
    """A new image does not wait for the last one."""
    wrap(patch, Sender, "_publish", lambda publish, it, _, editions: publish(it, None, editions))


@caught_by(scripts.offline, "bounded")
def logs_while_offline(patch):
    """The sender does not notice that it is cut off."""
    patch.setattr(SentStore, "is_cut_off", lambda _: False)


@caught_by(scripts.long_run, "bounded")
def never_reuses_keys(patch):
    """Each edition has a new id, and leaves its own tombstones."""
    patch.setattr(Sender, "_free_id", lambda it, *_: it._id_prefix + it._random.randbytes(6).hex().encode())


@caught_by(scripts.image_overtakes, "whole|committed")
def reads_records_of_any_edition(patch):
    """A record that an earlier edition has left under the same key counts."""
    patch.setattr(Edition, "parse", lambda _, value: sent_store.unpack_record(value))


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


def judge_by(patch, **fields):
    """Have a sender judge each file as if its mark had these values."""

    def check(original, self, edition, mark, **options):
        return original(self, edition, mark._replace(**fields), **options)

    wrap(patch, Succession, "_check_succession", check)


@caught_by(scripts.older_file, "forward")
def accepts_an_older_file(patch):
    """A file is never taken for an old one."""
    judge_by(patch, counter=1 << 32, schema=1 << 32)


@caught_by(scripts.lower_counter, "forward")
def ignores_the_change_counter(patch):
    """Only the schema cookie is compared."""
    judge_by(patch, counter=1 << 32)


@caught_by(scripts.smaller_file, "kept")
def ignores_the_size(patch):
    """Any transaction may shrink a file."""
    judge_by(patch, pages=1 << 32)


@caught_by(scripts.older_file, "forward|newest")
def forgets_a_refusal(patch):
    """A file that was refused is judged again at the next start."""
    after_init(patch, Sender, lambda it: vars(it._state).update(is_refused=False))


@caught_by(scripts.renamed_backup, "newest")
def ignores_the_inode(patch):
    """The counters of different files are compared."""
    patch.setattr(FileMark, "is_same_file", lambda *_: True)


@caught_by(scripts.missing_file, "kept")
@caught_by(scripts.lost_machine, "newest")
def replaces_without_saving(patch):
    """The cluster's version is not saved before another file replaces it."""
    patch.setattr(Succession, "_save_replaced", lambda *_, **__: True)
    patch.setattr(Succession, "_save_edition", lambda *_: True)


@caught_by(scripts.missing_file, "kept")
def counts_no_rows(patch):
    """A till that starts afresh replaces its sales in silence."""
    patch.setattr(succession, "describe_lost_rows", lambda *_: "")


@caught_by(scripts.renamed_backup, "kept")
def values_all_versions_alike(patch):
    """The latest saved version gives way, although it has rows that exist nowhere else."""
    patch.setattr(succession, "has_all_rows", noop)


@caught_by(scripts.deletes_before_each_start, "quiet")
def compares_rows_at_each_start(patch):
    """Changes that no sender has watched count as a replacement."""
    patch.setattr(
        Succession, "_keep_previous", lambda self, _: self._save_replaced(self._store.editions()[0])
    )


@caught_by(scripts.updates_without_a_sender, "previous")
def keeps_no_previous_version(patch):
    """A version is kept only if there is evidence against the file."""
    patch.setattr(Succession, "_keep_previous", noop)


@caught_by(scripts.updates_without_a_sender, "previous")
def relies_on_the_stored_log(patch):
    """No page of the previous version is copied before its log is deleted."""
    patch.setattr(PreviousVersion, "rebase", lambda *_: True)


@caught_by(scripts.late_volume, "quiet")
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


@caught_by(scripts.renames_before_each_start, "bounded")
def keeps_every_saved_version(patch):
    """No saved version is ever replaced."""
    patch.setattr(sender_state, "SENT_VERSIONS_SAVED_MAX", 100)


@caught_by(scripts.restarts, "bounded")
def stores_an_image_at_each_start(patch):
    """A new process does not inherit the log."""
    patch.setattr(Sender, "_prepare_to_inherit", noop)


@caught_by(scripts.restarts, "whole|newest|bounded")
def deletes_an_inherited_log(patch):
    """The records of an obsolete edition are deleted although the next one has inherited them."""
    patch.setattr(sent_store, "position_of", lambda *row: (it := position_of(*row)) and (it[0], 0))


@caught_by(scripts.old_disk, "newest")
@caught_by(scripts.first_senders_meet, "newest")
@caught_by(scripts.lost_machine, "newest")
def ignores_other_senders(patch):
    """Every edition counts as the sender's own."""
    patch.setattr(SenderState, "may_replace", lambda *_: True)


@caught_by(scripts.old_disk_within_an_edition, "newest")
def remembers_only_editions(patch):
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


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
