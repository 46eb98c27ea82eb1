"""Short schedules, each of which needs one safeguard of the sender or of a copy."""

from functools import partial

from ..mutation import noop
from . import schedules
from .simulation import read, simulated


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
    """One office gets the images, but not the deletes of the log that an earlier edition had under the same id."""
    shop, (hq, lab) = simulation.shop, simulation.offices
    sell(shop, 12, simulation.sync)
    shop.write("UPDATE sale SET item = ? WHERE id = 1", 3000)
    shop.write()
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


def sell_until_sent(simulation, size=2000):
    """Return a backup, and the version that the cluster has after one more sale."""
    backup = simulation.shop.backup()
    simulation.shop.write(size=size)
    simulation.end()
    return backup, read(simulation.shop.path)


@scripted
def older_file(simulation):
    """A backup is written over the file. The application then raises its counters above the cluster's."""
    shop, backup = simulation.shop, simulation.shop.backup()
    shop.write("CREATE TABLE later (a)")
    simulation.end()
    newest = read(shop.path)
    shop.replace_database(backup)
    simulation.settle()
    for number in range(9):
        shop.write(f"CREATE TABLE other{number} AS SELECT ?", 900)
    shop.kill()
    simulation.settle()
    simulation.check_copies(newest)
    assert shop.refusal is not None


@scripted
def lower_counter(simulation):
    """Only the change counter shows that the file is older."""
    shop = simulation.shop
    shop.write("PRAGMA user_version=1")
    backup = shop.backup()
    shop.write("PRAGMA user_version=2")
    simulation.end()
    newest = read(shop.path)
    shop.replace_database(backup)
    simulation.settle()
    simulation.check_copies(newest)


@scripted
def missing_file(simulation):
    """The file is deleted, and the application starts afresh."""
    shop = simulation.shop
    for _ in range(3):
        _, newest = sell_until_sent(simulation)
    shop.kill()
    shop.path.rename(simulation.home / "deleted.db")  # which keeps its inode from being reused
    simulation.settle()
    simulation.check_copies(newest)
    assert shop.refusal is not None
    simulation.may_go_back = True
    shop.write()
    simulation.end()
    assert shop.saved_versions() == [newest], "kept: the version was not saved"
    assert "the table sale has 1 rows instead of 4" in str(shop.problems), "kept: the loss is not reported"


def rename_into_place(shop, content):
    shop.kill()
    (new := shop.simulation.home / "renamed.db").write_bytes(content)
    shop.path.rename(shop.simulation.home / f"old-{shop.simulation.now_s}.db")
    new.rename(shop.path)
    shop.replace_database(content)


@scripted
def renamed_backup(simulation):
    """It has a lower schema cookie. Later starts, and later files that lack no row, leave its predecessor alone."""
    shop, saved = simulation.shop, []
    simulation.may_go_back = True
    for _ in range(3):
        backup = shop.backup()
        shop.write("CREATE TABLE later (a)")
        shop.write(size=5)
        simulation.end()
        saved.append(read(shop.path))
        rename_into_place(shop, backup)
        simulation.end()
        shop.write(size=5)
    for _ in range(2):
        simulation.end()
        rename_into_place(shop, shop.backup())
        shop.write(size=5)
    simulation.end()
    assert sorted(shop.saved_versions()) == saved, "kept: a version was not saved"
    assert not shop.problems, "quiet: a table that has most of its rows is reported"


@scripted
def smaller_file(simulation):
    """A backup is written over the file, and further commits raise its change counter."""
    shop = simulation.shop
    backup, newest = sell_until_sent(simulation)
    simulation.may_go_back = True
    shop.replace_database(backup)
    for number in range(3):
        shop.write(f"PRAGMA user_version={number + 1}")
    simulation.end()
    assert shop.saved_versions() == [newest], "kept: the version was not saved"


@scripted
def updates_without_a_sender(simulation):
    """The version before them outlasts the log in which it was stored."""
    shop = simulation.shop
    _, newest = sell_until_sent(simulation)
    shop.kill()
    shop.write("UPDATE sale SET item = ?", 5)
    for _ in range(4):
        simulation.end()
        assert shop.previous_version() == newest, "previous: the version was not kept"
        shop.write(size=9000)


@scripted
def deletes_before_each_start(simulation):
    """Each start finds that a table has lost most of its rows."""
    shop = simulation.shop
    for statement in "DELETE FROM sale", "DELETE FROM sale WHERE id > 1", "VACUUM":
        for _ in range(3):
            sell_until_sent(simulation)
        shop.kill()
        shop.write(statement)
        simulation.end()
        assert not (shop.problems or shop.saved_versions()), "quiet: a delete is taken for a restore"


@scripted
def renames_before_each_start(simulation):
    """Each start saves a version."""
    shop = simulation.shop
    for _ in range(5):
        rename_into_place(shop, shop.backup())
        sell_until_sent(simulation, 1)
    assert len(shop.saved_versions()) == 3, "bounded: saved versions accumulate"


@scripted
def late_volume(simulation):
    """The sender starts once before the file's volume is mounted, and then after further sales."""
    shop = simulation.shop
    shop.kill()
    away = shop.path.rename(simulation.home / "volume.db")
    shop.run()
    assert shop.refusal is not None
    shop.kill()
    away.rename(shop.path)
    shop.write()
    simulation.end()
    assert not (shop.problems or shop.saved_versions()), "quiet: the file is taken for another one"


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
def old_disk_within_an_edition(simulation):
    """The disk is only one record behind the cluster."""
    simulation.shop.write()
    simulation.end()
    shop, image = simulation.shop, simulation.shop.image()
    shop.write()
    simulation.end()
    newest = read(shop.path)
    shop.restore(image)
    shop.write(size=3000)
    simulation.settle()
    simulation.check_copies(newest)
