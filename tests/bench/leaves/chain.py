"""Prepares a chain of shops in a directory: a few real ones, and clones of the first for the imitated ones.

The first shop makes a day's sales one by one, with its real sender. Its user, keyspace, copy and history are then
cloned. Its next sales are recorded, so that the imitated shops can upload them.
"""

import os
import shlex
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import msgspec
import trio

from peernode.bridges.sql_keep.copies.damage_check import RECORD_SUFFIX
from peernode.bridges.sql_keep.copies.history.segments import history_path
from peernode.bridges.sql_keep.shared.preconditions import sidecar_path
from peernode.bridges.sql_keep.shared.sent_format import IMAGE_PREFIX, unpack_image
from peernode.client import Client, PeernodeError
from peernode.client.blobs import Blobs, split_value
from peernode.client.tunnel.client_certificate import read_ticket, redeem_once

from ...waiting import wait_until
from ..servers import free_ports
from .machines import PATIENCE_S, Machine, recipe_commands
from .tills import Till, checksum_of, last_sale

PRICES = 2000
SHOPS_AT_ONCE = 16


class Sizes(msgspec.Struct, frozen=True):
    """The `shops` include the `real` ones.

    A till has `old_sales` in its base image and `logged_sales` in its log. `spare_sales` are recorded after those.
    """

    shops: int
    real: int = 3
    old_sales: int = 29_000
    logged_sales: int = 1000
    spare_sales: int = 40


class Sale(msgspec.Struct, frozen=True):
    """A recorded sale: the row that its sender has stored, and the checksum of the till after it."""

    key: bytes
    value: bytes
    checksum: int


class Prepared(msgspec.Struct, frozen=True):
    """What a kept directory was prepared with. `sales` are the recorded ones, by their ids."""

    sizes: Sizes
    ports: list[int]
    sales: dict[int, Sale]


class Chain:
    """The server and the real shops in `directory`, and the names of the imitated shops."""

    def __init__(self, directory: Path, sizes: Sizes) -> None:
        self.directory, self.sizes, self._file = directory, sizes, directory / "prepared"
        if self._file.exists():
            prepared = msgspec.msgpack.decode(self._file.read_bytes(), type=Prepared)
            assert prepared.sizes == sizes, f"{directory} was prepared with {prepared.sizes}"
        else:
            assert not directory.exists(), f"{directory} was not prepared to the end; remove it"
            prepared = Prepared(sizes, free_ports(2), {})
        self._prepared, self.sales = prepared, prepared.sales
        self.hub, self.http = (f"127.0.0.1:{it}" for it in prepared.ports)
        self.server = Machine(directory / "server", self.hub, "--listen", self.hub, "--http", self.http)
        self.names = [f"shop{it:04}" for it in range(1, sizes.shops + 1)]
        self.real = {name: Machine(directory / name, self.hub) for name in self.names[: sizes.real]}
        self.first, self.imitated = self.names[0], self.names[sizes.real :]

    def stop(self) -> None:
        for machine in (*self.real.values(), self.server):
            machine.stop()

    def till_of(self, name: str) -> Path:
        return self.real[name].srv / "till/till.db"

    def copy_of(self, name: str) -> Path:
        return self.server.srv / f"tills/{name}.db"

    def history_of(self, name: str) -> Path:
        with patch.dict(os.environ, PEERNODE_HOME=str(self.server.home)):
            return history_path(self.copy_of(name))

    def write_prices(self) -> None:
        prices = "".join(f"item{it},{os.urandom(2).hex()}\n" for it in range(PRICES))
        (self.server.srv / "shared/prices.csv").write_text(prices)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, unless a service ends."""

        def is_met() -> object:
            for machine in (self.server, *self.real.values()):
                machine.check_services()
            return condition()

        wait_until(is_met, PATIENCE_S, what)

    def await_sale(self, name: str, sale: int) -> None:
        self.wait(lambda: last_sale(self.copy_of(name)) == sale, f"the sale {sale} of {name}")

    def prepare(self) -> None:
        """Fill the directory, unless an earlier run has. No service is running afterwards."""
        if self.sales:
            return
        with timed("Setting up the server and the real shops"):
            self.server.set_up("\n".join(recipe_commands("Set up the server")))
            self.write_prices()
            for name in self.real:
                self._add_real_shop(name)
        with self.server.connect() as node, closing(Till(self.till_of(self.first))) as till:
            with timed("Making the sales of the first shop"):
                self._sell_for_a_day(node, till)
            self.server.stop("sql keep")
            with timed("Adding the imitated shops"):
                self._add_imitated_shops(node)
            with timed("Cloning the till"):
                self._clone_keyspace(node)
                self._clone_copy()
            self._record_sales(node, till)
        self._await_private_files()
        self.stop()
        self._file.write_bytes(msgspec.msgpack.encode(self._prepared))

    def _add_real_shop(self, name: str) -> None:
        with closing(Till(self.till_of(name))) as till:
            sale = till.sell(self.sizes.old_sales)
        ticket = self.server.run(f"add-shop {name}").strip()
        self._write_settings(name)
        self.real[name].set_up(f"join-shop {name} {shlex.quote(ticket)}")
        self.await_sale(name, sale)

    def _write_settings(self, name: str) -> None:
        (self.server.srv / "private" / name).mkdir(exist_ok=True)
        (self.server.srv / "private" / name / "till.conf").write_text(name)

    def _sell_for_a_day(self, node: Client, till: Till) -> None:
        """Sell until the log is long enough, and the sender has moved on from its first edition to a lasting one."""

        def has_lasting_edition() -> bool:
            images = list(node.scan(IMAGE_PREFIX, keyspace=f"till/{self.first}"))
            return len(images) == 1 and bool(unpack_image(images[0].value)[0].inherited)

        sale, end = 0, self.sizes.old_sales + self.sizes.logged_sales
        while sale < end or not has_lasting_edition():
            assert sale < end + 1000, "the sender has not begun a second edition"
            self.await_sale(self.first, sale := till.sell())

    def _add_imitated_shops(self, node: Client) -> None:
        """Give each what `add-shop` has given the first shop, and redeem its ticket."""
        (user,) = node.call("user.list", name=self.first)
        policy = node.keyspace(f"till/{self.first}")["policy"]

        def calls_for(name: str) -> Iterator[tuple[str, dict[str, object]]]:
            for grant in user["grants"]:
                params = {"name": name, "level": grant["level"], "scope": grant["scope"]}
                params["prefix"] = grant["prefix"].replace(self.first.encode(), name.encode())
                if grant["keyspace"]:
                    params["keyspace"] = grant["keyspace"].replace(self.first, name)
                yield "user.grant", params

        async def redeem(tickets: dict[str, str]) -> None:
            async with trio.open_nursery() as nursery:
                for name, ticket in tickets.items():
                    directory = self.directory / "imitated" / name
                    nursery.start_soon(redeem_once, read_ticket(ticket), directory, (self.hub,))

        for start in range(0, len(self.imitated), SHOPS_AT_ONCE):
            names = self.imitated[start : start + SHOPS_AT_ONCE]
            call_all(node, [("keyspace.create", {"name": f"till/{it}", "policy": policy}) for it in names])
            call_all(node, [("user.add", {"name": it}) for it in names])
            call_all(node, [call for it in names for call in calls_for(it)])
            created = call_all(node, [("ticket.create", {"user": it}) for it in names])
            trio.run(redeem, {name: it["ticket"] for name, it in zip(names, created, strict=True)})
        for name in self.imitated:
            self._write_settings(name)

    def _clone_keyspace(self, node: Client) -> None:
        """Store the images before the logs, because small writes make the daemon slow down large ones."""
        log = {it.key: it.value for it in node.scan(keyspace=f"till/{self.first}")}
        (image_key,) = (it for it in log if it.startswith(IMAGE_PREFIX))
        image = log.pop(image_key)
        chunks = list(Blobs(node, f"till/{self.first}").read(split_value(image)[0]))

        def store_image(name: str) -> None:
            with self.server.connect() as own:
                blobs = Blobs(own, f"till/{name}", stall_s=PATIENCE_S)
                with blobs.upload(sum(map(len, chunks))) as upload:
                    for chunk in chunks:
                        upload.add(chunk)
                    upload.finish()
                    own.put(image_key, image, keyspace=f"till/{name}")

        with ThreadPoolExecutor(SHOPS_AT_ONCE // 2) as threads:
            list(threads.map(store_image, self.imitated))
        for name in self.imitated:
            node.put_many(log, keyspace=f"till/{name}")

    def _clone_copy(self) -> None:
        """Clone the record of the daily check too. Otherwise all copies would be checked at the next start."""
        original = self.copy_of(self.first)
        last_check = self.history_of(self.first).with_suffix(RECORD_SUFFIX).read_text()
        for name in self.imitated:
            for file in original.parent.glob(f"{original.name}*"):
                shutil.copy2(file, file.with_name(file.name.replace(self.first, name)))
            sidecar = sidecar_path(self.copy_of(name))
            sidecar.write_text(sidecar.read_text().replace(self.first, name))
            shutil.copytree(self.history_of(self.first), self.history_of(name))
            self.history_of(name).with_suffix(RECORD_SUFFIX).write_text(last_check.replace(self.first, name))

    def _record_sales(self, node: Client, till: Till) -> None:
        def new_rows(known: set[bytes]) -> dict[bytes, bytes]:
            return {
                it.key: it.value for it in node.scan(keyspace=f"till/{self.first}") if it.key not in known
            }

        known = set(new_rows(set()))
        for _ in range(self.sizes.spare_sales):
            sale = till.sell()
            ((key, value),) = wait_until(partial(new_rows, known), PATIENCE_S, "a sale").items()
            assert not key.startswith(IMAGE_PREFIX), (
                "the sender has begun a new edition; change --logged-sales"
            )
            self.sales[sale] = Sale(key, value, checksum_of(till.path))
            known.add(key)

    def _await_private_files(self) -> None:
        with self.server.connect() as node:
            for name in self.names:
                self.wait(partial(node.get, f"{name}/till.conf", keyspace="private"), f"the file of {name}")


def call_all(node: Client, calls: list[tuple[str, dict[str, object]]]) -> list[dict]:
    """Make calls that share their commits. Raises the first error."""
    results = node.call_many(calls)
    for result in results:
        if isinstance(result, PeernodeError):
            raise result
    return results


@contextmanager
def timed(what: str) -> Iterator[None]:
    started_s = time.monotonic()
    yield
    print(f"{what} took {time.monotonic() - started_s:.0f} s.", flush=True)
