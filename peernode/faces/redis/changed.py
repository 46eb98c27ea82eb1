"""Who wants to know which keys change: clients with a cache of their own, and those who hear of keyspace events.

All that becomes current on this node passes here, whoever wrote it on whatever node, and what expires. Nothing is
looked at while nobody asks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from peernode.protocol.effects import Entry
from peernode.protocol.keyspaces.names import Definition
from peernode.protocol.types import Slot

from .command import Command
from .keyspace_events import Event, KeyspaceEvents
from .tracking import Tracking

if TYPE_CHECKING:
    from .database import Database
    from .server import Face
    from .session import Session


class Changed:
    """Reads the changes of this node's store. `is_open`: somebody wants to know.

    `hears_clients`: also which keys each client reads and writes.
    """

    def __init__(self, face: Face) -> None:
        self._face, self._changes = face, face.api.node.became_current
        self.tracking = Tracking(face, self.look)
        self.events = KeyspaceEvents(face)
        self.is_open = self.hears_clients = False
        self._next = 0
        face.api.runtime.on_new_changes.append(self._hear)
        self.look()

    def close(self) -> None:
        self._face.api.runtime.on_new_changes.remove(self._hear)
        self._changes.leave(self)

    def look(self) -> None:
        """Somebody may want to know now, or nobody any more."""
        self.hears_clients = bool(self.tracking.clients) or self.events.is_wanted
        wanted = self.hears_clients or self._face.locks is not None or self._face.collections.is_waiting
        if wanted and not self.is_open:
            self._next = self._changes.end
            self._changes.enter(self)
        elif self.is_open and not wanted:
            self._changes.leave(self)
        self.is_open = wanted

    def ran(self, session: Session, command: Command, arguments: list[bytes]) -> None:
        """A client has read these keys, or may have written them."""
        keys = command.keys_in(arguments)
        if command.writes and not keys:  # all of them
            self.tracking.forget_all()
        elif command.writes:
            self._wrote(session, command, keys)
        self.tracking.ran(session, command, [] if command.writes else keys)

    def wrote_in(self, database: Database, key: bytes, event: Event) -> None:
        """A command has written a key of another database than its client's."""
        if (newest := self._staged(database, key)) is not None:
            self.events.wrote((event,), newest, is_new=self._is_new(database, key))

    def _wrote(self, session: Session, command: Command, keys: list[bytes]) -> None:
        for place, key in enumerate(keys):
            if (newest := self._staged(session.database, key)) is not None:
                self.tracking.wrote(session, newest)
                named = command.events[place:][:1] or command.events[-1:]
                self.events.wrote(named, newest, is_new=self._is_new(session.database, key))

    def _staged(self, database: Database, key: bytes) -> Entry | None:
        node = self._face.api.node
        return node.newest(database.id, key) if node.is_staged_at((database.id, key)) else None

    def _is_new(self, database: Database, key: bytes) -> bool:
        api = self._face.api
        return (
            self.events.wants_new
            and api.node.get(database.name, key, api.runtime.burst.now(), renders=False) is None
        )

    def _hear(self) -> None:
        if not self.is_open:
            return
        self._face.look_around()
        if self._next < self._changes.first:  # more has changed at once than is remembered
            self._next = self._changes.first
            self.tracking.forget_all()
        numbers = self._numbers()
        while self._next < self._changes.end:
            change = self._changes.at(self._next)
            self._next += 1
            latest: dict[Slot, Entry] = {(it.keyspace, it.key): it for it in change.entries}
            for entry in latest.values():
                if (number := numbers.get(entry.keyspace)) is not None:
                    self._face.collections.changed(number, entry)
                    self.tracking.changed(entry)
                    self.events.changed(number, entry, change.swept_ms)
                elif self._face.locks is not None:
                    self._face.locks.hear(entry)
        self.tracking.flush()

    def _numbers(self) -> dict[int, int]:
        """The number of the database that each keyspace is."""
        resolve = self._face.api.node.resolve_here
        meant = [(resolve(database.name), number) for number, database in enumerate(self._face.databases)]
        return {it.id: number for it, number in reversed(meant) if isinstance(it, Definition)}
