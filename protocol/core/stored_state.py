"""Keeps a metadata row up to date with state in memory, without causing commits of its own."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from .rows import MetaRow
from .turn import Turn

T = TypeVar("T")


class StoredState:
    """The row `name`. Its owner sets `is_outdated` after a change, and calls `stage` when a turn has other rows."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.is_outdated = self._was_staged = False

    @staticmethod
    def decode(stored: bytes | None, kind: type[list[T]]) -> list[T]:
        return msgspec.msgpack.decode(stored, type=kind) if stored else []

    def stage(self, turn: Turn, items: list[T]) -> None:
        self.is_outdated, self._was_staged = False, True
        turn.stage(MetaRow(self._name, msgspec.msgpack.encode(items)), can_wait=True)

    def on_commit_failed(self) -> None:
        self.is_outdated |= self._was_staged
