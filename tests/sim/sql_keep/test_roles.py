"""The sender and the copies keep the invariants of simulation.py, and each safeguard has a mutant."""

import sqlite3
import zlib
from functools import partial

import pytest

from peernode.bridges.sql_keep import sender, sender_state, sent_store, succession
from peernode.bridges.sql_keep.base_image import pack_chunk
from peernode.bridges.sql_keep.page_checksums import page_checksum
from peernode.bridges.sql_keep.passive.file_mark import FileMark
from peernode.bridges.sql_keep.passive.recent_pages import RecentPages
from peernode.bridges.sql_keep.sender import Sender
from peernode.bridges.sql_keep.sender_state import SenderFiles, SenderState
from peernode.bridges.sql_keep.sent_format import (
    Commit,
    ImageRecord,
    LogRecord,
    pack,
    position_of,
    record_key,
)
from peernode.bridges.sql_keep.sent_store import Epoch, SentStore
from peernode.bridges.sql_keep.standby import LocalCopy
from peernode.bridges.sql_keep.succession import Succession

from ..mutation import Seeded, after_init, caught_by, mutants_of, noop, scripts_of, wrap
from . import schedules
from .nodes import KEYSPACE, Node
from .schedules import play
from .simulation import PAGE_BYTES, read, simulated

pytestmark = pytest.mark.fast

RANDOM = Seeded(play, range(60))


def scripted(script):
    """Make a scenario of a script that starts with a file which has reached the copies."""

    def scenario():
        with simulated() as simulation:
            simulation.shop.write(size=3000)
            simulation.end()
            script(simulation)

    scenario.__name__ = script.__name__
    return scenario


def sell(shop, count, then=noop):
    for _ in range(count):
        shop.write("UPDATE sale SET item = ? WHERE id = 1", 600)
        shop.simulation.now_s += 300
        shop.run()
        then()


@scripted
def rows_without_blobs(simulation):
    """Only rows arrive, while the sender fills its log many times."""

    def deliver_rows():
        for office in simulation.offices:
            simulation.deliver(
                simulation.shop, office, lambda missing: [it for it in missing if type(it) is bytes]
            )
        simulation.check_size()

    sell(simulation.shop, 40, deliver_rows)
    simulation.end()


@scripted
def stalled_link(simulation):
    """The other members seem alive, but receive nothing. The bridge is restarted many times."""
    for _ in range(15):
        sell(simulation.shop, 3, simulation.check_size)
        simulation.shop.kill()
    simulation.end()


@scripted
def offline(simulation):
    """An offline sender writes no row."""
    node, writes = simulation.shop.node, simulation.shop.node.writes
    node.is_online = False
    sell(simulation.shop, 5)
    assert node.writes == writes, "bounded: an offline sender stores a backlog"
    simulation.end()


@scripted
def long_run(simulation):
    """No tombstone is purged, as when a member is away."""
    sell(simulation.shop, 150, simulation.sync)
    simulation.check_size()


@scripted
def deletes_overtake(simulation):
    """One office gets the deletes of a log before the image that replaces it."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    shop.write()
    simulation.end()
    shop.kill()
    sell(shop, 3, partial(simulation.sync, shop, hq))
    simulation.deliver(shop, lab, lambda keys: [it for it in keys if it[:4] == b"log/"])
    lab.run()
    simulation.end()


@scripted
def image_overtakes(simulation):
    """One office gets the images, but not the deletes of the log that an earlier epoch had under the same id."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    shop.write()
    simulation.end()
    for _ in range(12):
        sell(shop, 1, partial(simulation.sync, shop, hq))
        for _ in ("rows", "chunks"):
            simulation.deliver(shop, lab, lambda keys: [it for it in keys if it[:4] != b"log/"])
        simulation.version_on(lab)
    simulation.end()


@scripted
def power_cut(simulation):
    """The power fails after a commit that has made the file grow was sent."""
    simulation.shop.write(size=1000)
    simulation.settle()
    simulation.shop.cut_power()
    simulation.end()


def starts_with(simulation, content):
    shop = simulation.shop
    shop.write(size=2000)
    simulation.end()
    newest = read(shop.path)
    shop.replace_database(content)
    simulation.settle()
    shop.write(size=9000)
    shop.kill()
    simulation.settle()
    simulation.check_copies(newest)
    assert shop.refusal is not None


@scripted
def older_file(simulation):
    """A backup replaces the file. The application then makes it larger than the cluster's version."""
    starts_with(simulation, simulation.shop.backup())


@scripted
def missing_file(simulation):
    """The file is deleted, and the application creates a new one."""
    starts_with(simulation, None)


@scripted
def older_file_of_equal_size(simulation):
    """A backup that an update could also have produced is sent, after the cluster's version has been saved."""
    shop, backup = simulation.shop, simulation.shop.backup()
    shop.write("UPDATE mark SET n = n")
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    simulation.end()
    assert shop.saved_versions() == [newest], "newest: the version was not saved"
    assert shop.role.problems


@scripted
def older_file_from_an_earlier_epoch(simulation):
    """The backup lacks a row, and equals no version that the cluster still stores."""
    shop, backup = simulation.shop, simulation.shop.backup()
    for _ in range(20):
        shop.write("INSERT INTO mark VALUES (0)")
        shop.run()
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    simulation.end()
    assert shop.saved_versions() == [newest], "newest: the version was not saved"


@scripted
def older_file_that_has_grown_again(simulation):
    """The application adds more rows to a backup than it lacked, before the sender starts."""
    shop = simulation.shop
    shop.write(size=5)
    backup = shop.backup()
    shop.write(size=5)
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    for _ in range(30):
        shop.write(size=5)
    simulation.end()
    assert shop.saved_versions() == [newest], "newest: the version was not saved"


@scripted
def older_file_after_updates(simulation):
    """Only the change counter shows that the file is older, because the cluster no longer stores its version."""
    shop = simulation.shop
    sell(shop, 1)
    shop.write("PRAGMA user_version=1")
    backup = shop.backup()
    sell(shop, 40, simulation.sync)
    shop.write("PRAGMA user_version=2")
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    simulation.end()
    assert shop.saved_versions() == [newest], "newest: the version was not saved"


@scripted
def lost_home(simulation):
    """The sender continues with a file that has every row, and then refuses an older one that has grown again."""
    shop, backup = simulation.shop, simulation.shop.backup()
    shop.write()
    simulation.end()
    shop.kill()
    shop.files.forget()
    simulation.end()
    newest = read(shop.path)
    shop.replace_database(backup)
    shop.files.forget()
    for _ in range(3):
        shop.write()
    simulation.settle()
    simulation.check_copies(newest)


@scripted
def sales_during_an_image(simulation):
    """The application updates a row between each snapshot and its upload, in a file of many chunks."""
    shop = simulation.shop
    shop.write(size=30_000)
    shop.write("UPDATE sale SET item = ? WHERE id = 1", 20)
    shop.meanwhile = partial(shop.write, "UPDATE sale SET item = ? WHERE id = 1", 20)
    for _ in range(3):
        shop.run()
    simulation.sync()
    assert len(simulation.version_on(simulation.offices[0])[1]) > 30_000, (
        "newest: the image is never complete"
    )
    shop.meanwhile = noop
    simulation.end()


@scripted
def restarts(simulation):
    """Each start adds one sale, which needs no new image."""
    shop, images = simulation.shop, len(simulation.cluster.chunk_lists)
    for _ in range(3):
        shop.kill()
        shop.write(size=1)
        simulation.end()
        simulation.version_on(simulation.offices[0])
    assert len(simulation.cluster.chunk_lists) == images, "bounded: a restart has stored an image"


@scripted
def deletes_before_each_start(simulation):
    """Every start is doubtful."""
    shop = simulation.shop
    for _ in range(6):
        shop.write(size=1)
        simulation.end()
        shop.kill()
        shop.write("DELETE FROM sale WHERE id > 1")
        simulation.end()
    assert len(shop.saved_versions()) == 3, "bounded: saved versions accumulate"


@scripted
def first_senders_meet(simulation):
    """A second sender starts where the first is not known. Both report the other, and the first continues."""
    shop, other = simulation.shop, simulation.add_shop("other")
    sell(shop, 12, partial(simulation.sync, shop, *simulation.offices))
    other.node.is_online = False
    other.write()
    other.run()
    other.node.is_online = True
    simulation.settle(shop, other)
    assert other.refusal and shop.role.problems, "newest: two senders are not reported"
    simulation.end()


old_disk, lost_machine = scripted(schedules.old_disk), scripted(schedules.lost_machine)


@scripted
def old_disk_within_an_epoch(simulation):
    """The disk is only one record behind the cluster."""
    shop, image = simulation.shop, simulation.shop.image()
    shop.write()
    simulation.end()
    newest = read(shop.path)
    shop.restore(image)
    shop.write(size=3000)
    simulation.settle()
    simulation.check_copies(newest)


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
            except sqlite3.DatabaseError as error:
                raise AssertionError(f"committed: {error}") from None
            assert office.store.head().pages < 100, "bounded: a record has enlarged the file"
        simulation.check_copies(read(simulation.shop.path))


@pytest.mark.parametrize("name", FORGERIES)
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


@pytest.mark.seeds(300, sample=10, fast=3)
def test_random_faults(seed):
    """The invariants hold wherever transfers stop, bridges die, disks fill and machines are replaced."""
    play(seed)


@caught_by(rows_without_blobs, "whole")
def deletes_without_a_confirmation(patch):
    """An epoch is deleted as soon as there is a later one."""
    patch.setattr(SentStore, "is_held_elsewhere", lambda *_: True)


@caught_by(rows_without_blobs, "whole")
def confirms_the_row_alone(patch):
    """The record of an image counts as held without its blob."""
    patch.setattr(Node, "confirms_blob", lambda *_: True)


@caught_by(stalled_link, "bounded")
def begins_epochs_without_a_confirmation(patch):
    """A new image does not wait for the last one."""
    wrap(patch, Sender, "_publish", lambda publish, it, _, epochs: publish(it, None, epochs))


@caught_by(offline, "bounded")
def logs_while_offline(patch):
    """The sender does not notice that it is cut off."""
    patch.setattr(SentStore, "is_cut_off", lambda _: False)


@caught_by(long_run, "bounded")
def never_reuses_keys(patch):
    """Each epoch has a new id, and leaves its own tombstones."""
    patch.setattr(Sender, "_spare_id", property(noop, noop), raising=False)


@caught_by(image_overtakes, "whole|committed")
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


@caught_by(deletes_overtake, "forward")
def follows_a_shortened_log(patch):
    """A copy takes whatever version its node has."""
    patch.setattr(LocalCopy, "_would_go_back", noop)


@caught_by(power_cut, "newest")
def sends_unsynced_commits(patch):
    """The file is not synced before its pages are sent."""
    after_init(patch, Sender, lambda it: setattr(it._file, "sync", noop))


@caught_by(older_file, "forward")
def accepts_an_older_file(patch):
    """A file is never taken for an old one."""
    patch.setattr(succession, "is_older", noop)


@caught_by(older_file, "newest")
@caught_by(missing_file, "newest")
def forgets_a_refusal(patch):
    """A file that was refused is judged again at the next start."""
    after_init(patch, Sender, lambda it: setattr(it._state, "is_refused", False))


@caught_by(older_file_of_equal_size, "newest")
@caught_by(lost_machine, "newest")
def replaces_without_saving(patch):
    """The cluster's version is not saved before a doubtful file replaces it."""
    patch.setattr(Succession, "_save_current", noop)


@caught_by(older_file_from_an_earlier_epoch, "newest")
def ignores_missing_rows(patch):
    """Only the size of a file makes it doubtful."""
    patch.setattr(succession, "holds_less", noop)


@caught_by(older_file_that_has_grown_again, "newest")
def ignores_row_ids(patch):
    """A file with more rows counts as newer."""
    patch.setattr(succession, "reuses_row_id", noop)


@caught_by(older_file_after_updates, "newest")
def ignores_the_mark(patch):
    """The change counter and the inode of the last version are not compared."""
    patch.setattr(FileMark, "may_follow", lambda *_: True)


@caught_by(lost_home, "forward|newest")
def continues_with_any_file(patch):
    """After the loss of its home, a sender does not compare the rows."""
    patch.setattr(succession, "has_all_rows", lambda *_, **__: True)


@caught_by(sales_during_an_image, "newest")
def remembers_no_pages(patch):
    """The pages that have just changed are read from the file again."""
    patch.setattr(RecentPages, "get", noop)


@caught_by(deletes_before_each_start, "bounded")
def keeps_every_saved_version(patch):
    """No saved version is ever replaced."""
    patch.setattr(sender_state, "SENT_VERSIONS_SAVED_MAX", 100)


@caught_by(restarts, "bounded")
def stores_an_image_at_each_start(patch):
    """A new process does not inherit the log."""
    patch.setattr(Sender, "_prepare_to_inherit", noop)


@caught_by(restarts, "whole|newest")
def deletes_an_inherited_log(patch):
    """The records of an obsolete epoch are deleted although the next one has inherited them."""
    patch.setattr(sent_store, "position_of", lambda *row: (it := position_of(*row)) and (it[0], 0))


@caught_by(old_disk, "newest")
@caught_by(first_senders_meet, "newest")
@caught_by(lost_machine, "newest")
def ignores_other_senders(patch):
    """Every epoch counts as the sender's own."""
    patch.setattr(SenderState, "may_replace", lambda *_: True)


@caught_by(old_disk_within_an_epoch, "newest")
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
def test_script(script):
    """The scripts that catch the mutants pass on the real code."""
    script()


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
