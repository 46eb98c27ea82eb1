"""The repair of a corrupt database keeps the writes that were in the journal."""

from contextlib import closing

import pytest
import trio

from peernode.daemon.store_repair import repair_store
from peernode.limits import JOURNAL_AGE_MAX_S
from peernode.protocol.core.rows import Entry, MetaRow
from peernode.protocol.replica.store import CorruptRow
from peernode.runtime.data_dir import DataDir
from peernode.runtime.integrity_checks import IntegrityChecker
from peernode.runtime.time_and_random import RealEnvironment
from peernode.store.rebuild import rebuild
from peernode.store.schema import PAGE_BYTES

from .journaled_store import JournaledStore

OLD, NEW = (Entry(77, b"key", seq << 16, bytes(32), 1, seq, b"%d" % seq) for seq in (1, 2))


def test_a_store_that_the_journal_has_healed_is_kept(tmp_path):
    """A check fails on a row that a journaled write replaces. The node restarts with its data."""
    with closing(DataDir(tmp_path / "a")) as data_dir:
        data_dir.save_known_peers(("127.0.0.1:1",))
        with closing(JournaledStore(data_dir.database)) as store:
            store.writer._connection.execute("INSERT INTO mark VALUES ('name', x'00', 0)")
            store.commit(MetaRow("name", b"intact"))
            checker = IntegrityChecker(store.path, RealEnvironment())
            checker.request(force=True)
            with pytest.raises(CorruptRow) as failed:
                trio.run(checker.run)
            store.pipeline.finish()
        assert "replaced the damaged rows" in repair_store(data_dir, failed.value, 0)
        assert data_dir.database.exists()


@pytest.mark.parametrize("name", ["commits", "journal"])
def test_the_journal_survives_a_corrupt_position(tmp_path, name):
    """Either of the two rows that tie the journal to the database suffices to replay it."""
    with closing(JournaledStore(tmp_path / "s")) as store:
        store.commit(NEW)
        store.writer._connection.execute("UPDATE mark SET checksum = checksum + 1 WHERE name = ?", (name,))
    rebuild(store.path)
    with closing(JournaledStore(store.path)) as store:
        assert (store.reader.get(77, b"key"), store.writer.commits_lost) == (NEW, 0)


def test_a_write_through_a_corrupt_index_survives_the_rebuild(tmp_path):
    """If the index hides a key, overwriting it adds a second row. The rebuild keeps the newer one."""
    with closing(JournaledStore(tmp_path / "s")) as store:
        store.commit(OLD)
        store.pipeline.finish()
        query = "SELECT rootpage FROM sqlite_master WHERE name = 'sqlite_autoindex_entry_1'"
        ((page,),) = store.reader.connection.execute(query)
    content = bytearray(store.path.read_bytes())
    content[content.index(b"key", (page - 1) * PAGE_BYTES)] ^= 1
    store.path.write_bytes(content)
    with closing(JournaledStore(store.path)) as store:
        store.commit(NEW)
        store.advance(JOURNAL_AGE_MAX_S)
    rebuild(store.path)
    with closing(JournaledStore(store.path)) as store:
        assert list(store.reader.scan(77, b"", None)) == [NEW]
