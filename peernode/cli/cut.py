"""Reads keyspaces with voters as of one moment, so that a backup or an export has whole transactions.

The daemon returns the pages of such a *cut* in no order, and has to remember the keys that change meanwhile. All
pages are therefore read at once into a temporary database, from which the command then takes the keys in order.
"""

import sqlite3
import time
from collections.abc import Iterator, Sequence
from typing import Any

from ..client import Client, Item, NotAllowed, NotFound, PeernodeError
from ..client.blobs import split_value
from ..client.calls.requests import RpcRequest
from ..client.transport.channel import Channel
from ..responses import Keyspace
from .formats.directory import Skipped
from .formats.jsonl import BlobKey
from .transfer_summary import TransferSummary

OPEN_TIMEOUT_S = 120.0
"""How long the daemon may need for all its attempts at a cut, on the slowest links."""
BUSY_WAIT_S = 300.0
"""How long to wait while the node serves the cut of another command."""
BUSY_POLL_S = 0.2


class Cut:
    """The keys of some keyspaces at one moment. A keyspace in `failed` must be scanned instead, and is reported."""

    def __init__(self, node: Client, report: TransferSummary) -> None:
        self._node, self._report = node, report
        self._spool = sqlite3.connect("")
        self._spool.execute("CREATE TABLE items (keyspace, key, value, UNIQUE (keyspace, key))")
        self.keyspaces: list[str] = []
        self.failed: dict[str, str] = {}
        self._earlier_ids: set[str] = set()

    def close(self) -> None:
        self._spool.close()

    def take(
        self,
        names: Sequence[str] | None,
        *,
        skip: Sequence[str] = (),
        prefix: bytes = b"",
        may_hold: bool = True,
    ) -> None:
        """Read those of the keyspaces `names` that have voters. None stands for all that are not in `skip`."""
        if names is None:
            self._earlier_ids = {keyspace["id"] for keyspace in self._node.keyspaces()}
        with Channel(self._node.path, timeout_s=self._node.timeout_s + OPEN_TIMEOUT_S) as channel:
            try:
                self._open(channel, {"keyspaces": names, "skip": skip, "prefix": prefix, "hold": may_hold})
                self._read(channel)
            except sqlite3.OperationalError as error:
                self._give_up(
                    names, skip, f"cannot write a temporary file ({error}); set TMPDIR to a larger directory"
                )
            except PeernodeError as error:
                is_old = error.code == "unknown_method"
                self._give_up(names, skip, "this node still runs peernode 1.0" if is_old else error.message)
        for name, reason in sorted(self.failed.items()):
            text = f"it is saved as this node holds it, and may have only a part of a transaction: {reason}"
            self._report.skip(Skipped(f"keyspace {name}".encode(), text, is_failure=True))
        if self.keyspaces:
            self._report.extra_fields["whole_keyspaces"] = self.keyspaces

    def includes(self, keyspace: Keyspace) -> bool:
        """Return whether a cut of all keyspaces stands for this one. One that was created later has no keys in it."""
        is_later = bool(keyspace["voters"]) and keyspace["id"] not in self._earlier_ids
        return keyspace["name"] in self.keyspaces or (is_later and keyspace["name"] not in self.failed)

    def has_keys(self, keyspace: str) -> bool:
        found = self._spool.execute("SELECT 1 FROM items WHERE keyspace = ?", (keyspace,)).fetchone()
        return keyspace in self.keyspaces and found is not None

    def items(self, keyspace: str) -> Iterator[Item | BlobKey]:
        """Yield the keys of a keyspace in order, and report the damaged ones."""
        query = "SELECT key, value FROM items WHERE keyspace = ? ORDER BY key"
        for key, value in self._spool.execute(query, (keyspace,)):
            if value is None:
                reason = f"the key is damaged on the disk of this node, in the keyspace {keyspace}"
                self._report.skip(Skipped(key, reason, is_failure=True))
            else:
                yield BlobKey(key, [value], None) if split_value(value)[0] else Item(key, value, "")

    def _open(self, channel: Channel, params: dict[str, Any]) -> None:
        until_s = time.monotonic() + BUSY_WAIT_S
        while isinstance(response := channel.call_raw(RpcRequest("cut.open", params)), PeernodeError):
            if response.code != "overloaded" or time.monotonic() >= until_s:
                raise response
            time.sleep(BUSY_POLL_S)
        self.keyspaces, self.failed = response["keyspaces"], response["failed"]

    def _read(self, channel: Channel) -> None:
        has_more = bool(self.keyspaces)
        while has_more:
            page = channel.call(RpcRequest[dict[str, Any]]("cut.read", {}))
            self._spool.executemany("INSERT INTO items VALUES (?, ?, ?)", page["items"])
            has_more = page["more"]

    def _give_up(self, names: Sequence[str] | None, skip: Sequence[str], reason: str) -> None:
        self.failed |= dict.fromkeys(self.keyspaces or self._with_voters(names, skip), reason)
        self.keyspaces = []

    def _with_voters(self, names: Sequence[str] | None, skip: Sequence[str]) -> list[str]:
        """Return the keyspaces that a cut would have had, as far as the user may see their policies."""
        try:
            keyspaces = self._node.keyspaces() if names is None else map(self._node.keyspace, names)
            return [
                each["name"] for each in keyspaces if each["voters"] and each["name"] not in ("locks", *skip)
            ]
        except NotAllowed, NotFound:
            return []
