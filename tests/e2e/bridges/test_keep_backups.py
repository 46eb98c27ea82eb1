"""Tests of `peernode backup` and `peernode restore` with the databases of `sql keep`."""

import subprocess
import sys
from contextlib import closing

import pytest

from peernode.bridges.main_loop import read_reports
from peernode.bridges.sql_keep.backups import ConsistentCopy
from peernode.bridges.sql_keep.shared.page_store import PageStore

from ...waiting import wait_until
from .keep import rows, write
from .large_databases import create, start, wait_for_equal
from .running import TIMEOUT_S, wait_for_value


@pytest.fixture
def node(bridges):
    with bridges.cluster.connect("n1", timeout_s=TIMEOUT_S) as client:
        yield client


def update(store, path, condition):
    """Update the rows that meet `condition` repeatedly, until the first of these updates has left the log."""
    first = store.head().end
    while (head := store.head()).start <= first:
        write(path, f"UPDATE t SET n = n + 1 WHERE {condition}")
        wait_until(lambda end=head.end: store.head().end > end, TIMEOUT_S)


def restore(bridges, backup, keyspace, *options):
    """Restore the lines of `keyspace` into the keyspace that `bridges` uses now."""
    file, name = bridges.directory / "selected.jsonl", f'"{keyspace}"'
    lines = (it for it in backup.splitlines(keepends=True) if f'"keyspace": {name}' in it)
    file.write_text("".join(lines).replace(name, f'"{bridges.keyspace}"'))
    return bridges.command("restore", file, *options)


def test_backup_has_one_version_of_a_database_that_is_being_written(bridges, node):
    """Pages that are compacted during a backup do not mix with its head record. A lost page is detected."""
    one, two, _ = create(bridges, 600)
    writer, source = start(bridges, one), bridges.keyspace
    wait_for_equal(bridges, one, one)
    command = [sys.executable, "-m", "peernode", "--node", "n1", "backup", "-"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        backup = line = ""
        while source not in line or '"head"' not in line:
            line = process.stdout.readline()
            assert line
            backup += line
        update(PageStore(node, source), one, "id > 500")  # the full pipe holds the backup
        backup += process.stdout.read()
    assert (process.returncode, writer.stop()) == (0, 0)

    page = node.get("page/0000000005", keyspace=source)
    node.delete(page.key, keyspace=source)
    wait_for_value(lambda: node.get(page.key, keyspace=source), None)
    with closing(ConsistentCopy(PageStore(node, source), stall_s=0)) as copy:
        assert copy.capture() is None
    node.put(page.key, page.value, keyspace=source)

    bridges.keyspace += "-restored"
    assert restore(bridges, backup, source).returncode == 0
    start(bridges, two)
    wait_for_value(lambda: rows(two, "SELECT count(*), sum(n) FROM t"), [(600, 0)])


def test_restore_never_mixes_two_versions_of_a_database_with_a_base_image(bridges, node):
    """`--overwrite` needs a stopped writer and removes later pages. Without it, another history adds no pages."""
    one, two, _ = create(bridges, 100)
    writer, keyspace = start(bridges, one, "small_bases"), bridges.keyspace
    wait_for_equal(bridges, one, one)
    earlier = bridges.command("backup", "-").stdout
    update(PageStore(node, keyspace), one, "id = 50")
    later = bridges.command("backup", "-").stdout
    assert '"overlay/' in later

    refused = restore(bridges, earlier, keyspace, "--overwrite")
    assert (refused.returncode, "stop `sql keep` on n1" in refused.stderr) == (1, True)
    assert writer.stop() == 0
    wait_for_value(lambda: [it for it in read_reports(node, "keep") if it["keyspace"] == keyspace], [])
    assert restore(bridges, earlier, keyspace, "--overwrite").returncode == 0
    skipped = restore(bridges, later, keyspace)
    assert (skipped.returncode, "another version" in skipped.stderr) == (0, True)
    start(bridges, two, "small_bases")
    wait_for_value(lambda: rows(two, "SELECT count(*), sum(n) FROM t"), [(100, 0)])
