"""Keeps a metadata row up to date with state in memory, without causing commits of its own."""

import msgspec

from .rows import MetaRow
from .turn import Turn


class StoredState:
    """Stores a list in the metadata row `name`.

    The owner of the list sets `is_outdated` after a change, and calls `stage` in a turn that stages other rows
    anyway.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.is_outdated = self._was_staged = False

    @staticmethod
    def decode[T](stored: bytes | None, kind: type[list[T]]) -> list[T]:
        return msgspec.msgpack.decode(stored, type=kind) if stored else []

    def stage[T](self, turn: Turn, items: list[T]) -> None:
        self.is_outdated, self._was_staged = False, True
        turn.stage(MetaRow(self._name, msgspec.msgpack.encode(items)), can_wait=True)

    def on_commit_failed(self) -> None:
        self.is_outdated |= self._was_staged
