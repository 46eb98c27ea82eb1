"""The interface through which other components learn how the replica resolves competing entries of a key."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NamedTuple

from ..core.rows import Entry
from ..core.turn import Turn
from ..types import FullKey


class MergeObserver:
    """Receives the replica's merge decisions, before they are durable.

    An observer overrides only the hooks that it needs. A hook runs in the middle of a merge, so it must not write.
    """

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        """Called when a key's entry `old` is replaced by `new`, or is dropped if `new` is None.

        It is not called for an ordinary overwrite, in which `new` has a value, and `old` is a collection's row or
        is neither a refresh nor a header.
        """

    def on_replaced(self, entry: Entry, current: Entry) -> None:
        """Called when `entry` replaces `current`, if different nodes wrote the two entries."""

    def on_outranked(self, entry: Entry, current: Entry) -> None:
        """Called when `entry`, which came from a peer, loses against the key's `current` entry."""

    def on_compared(self, entry: Entry, current: Entry) -> None:
        """Called when the key of a new `entry` already has a `current` entry, whichever of the two wins."""

    def on_counter_replaced(self, full_key: FullKey) -> None:
        """Called when an entry from a peer replaces a counter."""

    def on_resurrected(self, entry: Entry) -> None:
        """Called when an entry is accepted although a tombstone that was since purged may have superseded it."""

    def on_lifted(self, turn: Turn, replaced: Entry) -> None:
        """Called when an old write was rewritten to rank above `replaced`. This hook may write."""


class AdoptedKey(NamedTuple):
    """The rows of one user key that a leaf has uploaded, and that this member has merged as its own writes."""

    full_key: FullKey
    sibling_tag: int | None
    """The number that marks a keyspace with concurrent versions (`fww` or `manual`), or None for last-write-wins."""
    entries: list[Entry]

    @property
    def may_hide_rows(self) -> bool:
        """Whether the upload may have made the key's entry inconsistent with its counter or collection rows."""
        return self.sibling_tag is None and any(
            entry.keyspace != self.full_key[0] or entry.refreshes or entry.value is None
            for entry in self.entries
        )


class DataTypeRepair(MergeObserver, ABC):
    """Restores the rules that hold between the rows of a data type, after rows from a peer or a leaf were merged.

    The hooks of `MergeObserver` report the rows of peers. A leaf's rows are *adopted* instead: they get this node's
    origin, and so look like local writes, which need no repair. `StoreComponents.repairs` lists all repairs.
    """

    @abstractmethod
    def on_adopted(self, turn: Turn, key: AdoptedKey) -> None:
        """Called after a leaf's rows of a key were merged, whichever data type they have. This hook may write."""

    def finish_adoption(self, turn: Turn) -> None:
        """Called after the last key of a leaf's batch was merged, in the same commit. This hook may write."""


class MergeObservers:
    """A replica's observers, listed per hook so that a merge calls only the hooks that are overridden."""

    def __init__(self) -> None:
        self._all: dict[MergeObserver, None] = {}
        self._index()

    def add(self, *observers: MergeObserver) -> None:
        """Register observers, which are called in the order of registration. Repeated registrations are ignored."""
        self._all |= dict.fromkeys(observers)
        self._index()

    def discard(self, observer: MergeObserver) -> None:
        self._all.pop(observer, None)
        self._index()

    def _index(self) -> None:
        self.displaced = self._overriding(MergeObserver.on_displaced)
        self.replaced = self._overriding(MergeObserver.on_replaced)
        self.outranked = self._overriding(MergeObserver.on_outranked)
        self.compared = self._overriding(MergeObserver.on_compared)
        self.counter_replaced = self._overriding(MergeObserver.on_counter_replaced)
        self.resurrected = self._overriding(MergeObserver.on_resurrected)
        self.lifted = self._overriding(MergeObserver.on_lifted)

    def _overriding(self, hook: Callable[..., None]) -> tuple[MergeObserver, ...]:
        return tuple(observer for observer in self._all if getattr(type(observer), hook.__name__) is not hook)
