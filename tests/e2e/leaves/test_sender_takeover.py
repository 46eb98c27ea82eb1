"""No sender deletes a version that it has not seen, none blocks its successor, and none fills the till's disk."""

import json
import shutil
from pathlib import Path

import pytest

from peernode.system.disk_usage import disk_usage

from ..bridges.keep import dump, rows, write
from ..harness.full_disk import small_disk
from ..harness.leaves import await_empty_outbox
from .fleets import Fleet, fleet  # noqa: F401 (a fixture)
from .shops import Shop, sell

on_both = pytest.mark.parametrize("kind", ["leaf", "member"])


@pytest.mark.long(except_for=["leaf"])
@on_both
def test_sales_after_a_prepared_takeover_are_saved(fleet: Fleet, kind: str) -> None:  # noqa: F811
    """The new box boots offline, when the old one has made 40 more sales."""
    shop, hub = Shop(fleet, kind), fleet.hub
    shop.stop(shop.sender)
    new = shop.add("new")
    path = shop.recover("new", "new.db")
    new.terminate()
    shop.sender = shop.send("old", shop.till)
    sell(shop.till, 40)
    shop.await_copy(shop.till)
    shop.stop(shop.sender)
    shop.old.terminate()
    hub.terminate()
    shop.restart(new)
    sell(path, 1)
    shop.send("new", path).wait_for_output("waiting for")
    hub.start(listen=hub.address)
    shop.restart(shop.old)
    shop.await_copy(path)
    shop.await_one_edition()
    assert shop.saved(path) == [dump(shop.till)]
    fleet.wait_for(lambda: "is saved in" in shop.health("new"))


@pytest.mark.long(except_for=["leaf"])
@on_both
def test_an_old_disk_is_refused_and_its_takeover_saves_the_later_sales(fleet: Fleet, kind: str) -> None:  # noqa: F811
    """The daemon's data, the sender's state and the file all go back, and the machine boots offline."""
    shop, hub, image = Shop(fleet, kind), fleet.hub, fleet.directory / "image"
    shop.stop(shop.sender)
    with shop.old.connect() as node:
        data = Path(node.status()["data_dir"])
    shop.old.terminate()
    shutil.copytree(data, image)
    files = {it: it.read_bytes() for it in (shop.till, shop.directory(shop.till) / "state")}
    shop.restart(shop.old)
    sender = shop.send("old", shop.till)
    sell(shop.till, 10)
    shop.await_copy(shop.till)
    newest = dump(shop.till)
    shop.stop(sender)
    shop.old.terminate()
    hub.terminate()
    shutil.rmtree(data)
    shutil.copytree(image, data)
    for path, content in files.items():
        path.write_bytes(content)
    shop.restart(shop.old)
    sell(shop.till, 2)
    sender = shop.send("old", shop.till)
    sender.wait_for_output("waiting for")
    hub.start(listen=hub.address)
    sender.wait_for_output("not sending")
    assert dump(shop.copy) == newest
    shop.stop(sender)
    shop.send("old", shop.till, "--take-over")
    shop.await_copy(shop.till)
    shop.await_one_edition()
    assert newest in shop.saved(shop.till)


@pytest.mark.long
def test_a_takeover_saves_a_version_that_arrives_later(fleet: Fleet) -> None:  # noqa: F811
    """The leaf has received the rows, and the hub stops before the image is needed."""
    shop, hub, path = Shop(fleet, "leaf"), fleet.hub, fleet.directory / "new.db"
    shop.stop(shop.sender)
    new = shop.add("new")
    new.terminate()
    sender = shop.send("old", shop.till)
    sell(shop.till, 5, 1_000_000)
    shop.await_copy(shop.till)
    shop.stop(sender)
    await_empty_outbox(shop.old)
    hub.terminate()
    shop.restart(new)
    write(path, "CREATE TABLE other (a)")
    shop.send("new", path, "--take-over").wait_for_output("waiting for")
    hub.start(listen=hub.address)
    shop.await_copy(path)
    fleet.wait_for(lambda: dump(shop.till) in shop.saved(path))


@pytest.mark.long
def test_a_file_from_a_history_is_not_older_than_its_own_version(fleet: Fleet) -> None:  # noqa: F811
    """It has the schema cookie 1, and further sales."""
    shop = Shop(fleet, "leaf")
    shop.stop(shop.sender)
    recovered = fleet.directory / "recovered.db"
    fleet.wait_for(
        lambda: (
            fleet.command("hub", "sql", "recover", shop.copy, "--before", "0s", "--to", recovered).returncode
            in (0, 8)
        )
    )
    assert rows(recovered, "PRAGMA schema_version") == [(1,)]
    before = dump(shop.till)
    recovered.replace(shop.till)
    sell(shop.till, 2)
    shop.send("old", shop.till)
    shop.await_copy(shop.till)
    assert shop.saved(shop.till) == [before] and "till.db" not in shop.health("old")


@pytest.mark.long
@pytest.mark.parametrize(
    "forged",
    [{"term": 2047}, {"term": 2047, "sent": {(1 << 63) - (2 << 24): 0}}],
    ids=["last term", "last fence"],
)
def test_no_state_of_a_thief_blocks_the_successor(fleet: Fleet, forged: dict) -> None:  # noqa: F811
    """The copy that has followed the thief follows the successor, and the one after that."""
    shop = Shop(fleet, "leaf")
    shop.stop(shop.sender)
    path = shop.recover("old", "stolen.db")
    sidecar = Path(f"{path}-peernode")
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | forged))
    shop.add("new")
    for node, successor in (("old", "second.db"), ("new", "third.db"), ("new", "")):
        sell(path, 1)
        sender = shop.send(node, path)
        shop.await_copy(path)
        shop.await_one_edition()
        shop.stop(sender)
        assert shop.saved(path) == []
        path = shop.recover("new", successor) if successor else path


@pytest.mark.long
def test_a_smaller_file_is_sent_without_taking_the_last_space(fleet: Fleet) -> None:  # noqa: F811
    """The sender's directory has room for the version, but hardly for more."""
    shop = Shop(fleet, "leaf")
    sell(shop.till, 30, 1000)
    shop.await_copy(shop.till)
    shop.stop(shop.sender)
    directory, aside = shop.directory(shop.till), fleet.directory / "aside"
    shutil.move(directory, aside)
    with small_disk(directory, 4):
        shutil.copytree(aside, directory, symlinks=True, dirs_exist_ok=True)
        (directory / "ballast").write_bytes(bytes(disk_usage(directory).free - 300_000))
        write(shop.till, "DELETE FROM sale WHERE id < 9")
        sender = shop.send("old", shop.till)
        try:
            shop.await_copy(shop.till)
            assert shop.saved(shop.till) == [] and disk_usage(directory).free > 280_000
            assert "till.db" not in shop.health("old")
        finally:
            shop.stop(sender)
