"""The bridges that a node expects to be running. It remembers them in its data directory, across restarts.

A bridge is expected from its first call of `bridge.state`, so one that fails at its start is known too. It is
forgotten when an operator dismisses it, or when a new bridge has started on its directory or database. Bridges
that have run there side by side do not replace each other.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from ..api.api import FeatureState
from ..api.subscriptions import NotificationSink
from ..bridge_reports import COMMANDS, SENDS
from ..limits import BRIDGE_PROBLEM_CHARS_MAX
from ..runtime.data_dir import DataDir

EXPECTED_BRIDGES_MAX = 2048
"""The bridges that a node remembers across restarts. Beyond that it forgets the oldest, and senders last."""
BoundedText = Annotated[str, msgspec.Meta(max_length=BRIDGE_PROBLEM_CHARS_MAX)]


class BridgeIdentity(msgspec.Struct, frozen=True):
    """What tells the bridges of a node apart. `role` is "sends", "receives" or "failover"."""

    kind: Literal["files", "keep", "sync"]
    place: BoundedText
    keyspace: BoundedText
    role: BoundedText

    @property
    def command(self) -> str:
        return f"{COMMANDS[self.kind]} {self.place}"

    @property
    def sends(self) -> bool:
        """Whether an application can make changes that exist only in the bridge's directory or database."""
        return self.role == SENDS


@dataclass
class BridgeConnection:
    """A running bridge, with its last answer: what it had not sent when it looked after the question `answered`."""

    identity: BridgeIdentity
    has_started: bool
    answered: int
    unsent: str


class ExpectedBridges:
    """The remembered bridges of one node, and the connections of those that are running."""

    def __init__(self, data_dir: DataDir) -> None:
        self._data_dir = data_dir
        self.running: dict[NotificationSink, BridgeConnection] = {}
        self._exits: dict[BridgeIdentity, str] = {}
        """Why each bridge has last exited, oldest bridge first. It is "" if the bridge has not said so."""
        self._established: set[BridgeIdentity] = set()
        """Those of them that have ever started."""
        self._is_saved = True
        with suppress(OSError, msgspec.DecodeError):
            saved = msgspec.json.decode(
                data_dir.expected_bridges(), type=list[tuple[BridgeIdentity, str, bool]]
            )
            self._exits = {bridge: why for bridge, why, _ in saved}
            self._established = {bridge for bridge, _, has_started in saved if has_started}

    def stopped(self) -> dict[BridgeIdentity, str]:
        """Return the expected bridges that are not connected, each with why it has exited, or with ""."""
        running = {it.identity for it in self.running.values()}
        return {bridge: why for bridge, why in self._exits.items() if bridge not in running}

    def has_ever_started(self, bridge: BridgeIdentity) -> bool:
        return bridge in self._established

    def note_running(self, sink: NotificationSink, connection: BridgeConnection) -> None:
        """Expect a connected bridge. A new one replaces the stopped ones in its place, any other the failed."""
        bridge, has_started, before = connection.identity, connection.has_started, self.running.get(sink)
        self.running[sink] = connection
        sink.call_on_close(BridgeConnection, lambda: self.running.pop(sink, None))
        self._remember(bridge, "" if has_started else self._exits.get(bridge, ""))
        if has_started and not (before and before.has_started):
            neighbors = self._established if bridge in self._established else set()
            if not neighbors:
                self._established.add(bridge)
                self._is_saved = False
            self.dismiss(lambda it: it.place == bridge.place and it not in neighbors)
        self._save()

    def note_exit(self, sink: NotificationSink, bridge: BridgeIdentity, why: str | None) -> None:
        """Record why a bridge exits, or forget it if `why` is None. The exit of a duplicate changes nothing."""
        self.running.pop(sink, None)
        if why is None or self._is_second_sender(bridge):
            self.dismiss(lambda it: it == bridge)
        elif all(it.identity != bridge for it in self.running.values()):
            self._remember(bridge, why)
            self._save()

    def dismiss(self, is_chosen: Callable[[BridgeIdentity], bool]) -> list[BridgeIdentity]:
        """Forget the chosen bridges among those that have stopped, and return them."""
        chosen = list(filter(is_chosen, self.stopped()))
        for bridge in chosen:
            self._forget(bridge)
        self._save()
        return chosen

    def _is_second_sender(self, bridge: BridgeIdentity) -> bool:
        """Whether a `sql keep` has never started, on a file that a running one sends."""
        return (
            bridge.kind == "keep"
            and bridge not in self._established
            and any(
                it.has_started
                and it.identity.sends
                and (it.identity.kind, it.identity.place) == ("keep", bridge.place)
                for it in self.running.values()
            )
        )

    def _forget(self, bridge: BridgeIdentity) -> None:
        del self._exits[bridge]
        self._established.discard(bridge)
        self._is_saved = False

    def _remember(self, bridge: BridgeIdentity, why: str) -> None:
        if self._exits.get(bridge) != why:
            self._exits[bridge], self._is_saved = why, False
        if len(self._exits) > EXPECTED_BRIDGES_MAX:
            self._forget(min(self._exits, key=lambda it: it.sends))

    def _save(self) -> None:
        if not self._is_saved:
            with suppress(OSError):  # on a full disk, the next call of any bridge tries again
                saved = [(bridge, why, bridge in self._established) for bridge, why in self._exits.items()]
                self._data_dir.save_expected_bridges(msgspec.json.encode(saved))
                self._is_saved = True


EXPECTED_BRIDGES = FeatureState(lambda api: ExpectedBridges(api.runtime.data_dir))
