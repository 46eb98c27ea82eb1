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
    """One office gets the images, but not the deletes of the log that an earlier epoch had under the same id."""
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
def older_file_after_further_updates(simulation):
    """Nothing tells this file from a newer one, because the only row of the last change was overwritten."""
    shop, backup = simulation.shop, simulation.shop.backup()
    shop.write("UPDATE mark SET n = n")
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    for _ in range(3):
        shop.write("UPDATE mark SET n = n")
    simulation.end()
    assert shop.replaced_rows("mark") == [(newest[0],)], "newest: the row was not saved"


@scripted
def older_file_with_one_lost_row(simulation):
    """The id of the lost row has been given out again."""
    loses(simulation, "INSERT INTO sale (item) VALUES (?)", "INSERT INTO sale (item) VALUES (?)")


def loses(simulation, lost, later):
    shop, backup = simulation.shop, simulation.shop.backup()
    shop.write(lost, 5)
    simulation.end()
    newest, simulation.may_go_back = read(shop.path), True
    shop.replace_database(backup)
    for _ in range(3):
        shop.write(later, 5)
    simulation.end()
    assert shop.saved_versions() == [newest] and shop.role.problems, "newest: the version was not saved"


@scripted
def updates_without_a_sender(simulation):
    """The last sale is still there, so there is no alarm, but the replaced version is kept."""
    shop = simulation.shop
    shop.write(size=5)
    simulation.end()
    newest = read(shop.path)
    shop.kill()
    shop.write("UPDATE mark SET n = n")
    simulation.end()
    assert not shop.role.problems, "newest: an ordinary restart is reported"
    kept = shop.files.previous_path
    assert kept.exists() and read(kept) == newest, "newest: the version was not kept"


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
    assert not shop.role.problems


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
