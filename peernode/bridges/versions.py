"""Versions of a row or a file, as bridges keep them in a `manual` keyspace. Nothing here touches the cluster.

The store tells which writes have met. A version also names the last ones that it came from: so what a bridge sends a
second time, after a crash or from a backup, is known to be old and is no conflict. A delete is a version, too: what
is missing in the store never removes anything.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import msgpack

from ..limits import ANCESTORS_KEPT

ID_BYTES = 8


class Version(NamedTuple):
    """`change` names what somebody did at `at_ms` on `node`, also when it is sent again; `past` what he had seen."""

    change: bytes
    past: tuple[bytes, ...]
    at_ms: int
    node: str
    body: Any

    @property
    def packed(self) -> bytes:
        return bytes(msgpack.packb(self))


class Stored(NamedTuple):
    """What the store has under a key. A write that brings the `context` replaces that, and nothing else."""

    versions: tuple[Version, ...] = ()
    context: str = ""

    @property
    def standing(self) -> list[Version]:
        """The current versions: the unreplaced ones, or all of them if there is a cycle."""
        return self.unreplaced or list(self.versions)

    @property
    def unreplaced(self) -> list[Version]:
        """The versions that no other one lists in its `past`. There are none if they list each other in a cycle."""
        old = {change for it in self.versions for change in it.past if change != it.change}
        return [it for it in self.versions if it.change not in old]

    @property
    def changes(self) -> set[bytes]:
        """All that are known to have been stored."""
        return {change for it in self.versions for change in (it.change, *it.past)}

    def is_before(self, change: bytes, past: tuple[bytes, ...]) -> bool:
        """Whether the store has lost this change: it was restored from a backup, or has not caught up yet.

        It is not enough that the change lists every stored version in its `past`. Bridges that resolve a conflict
        concurrently can produce two versions that list each other, and each would send its own version for ever.
        """
        return change not in self.changes and all(it.change in past for it in self.versions)


def unpacked(value: bytes) -> Version | None:
    """None: somebody has written something else there."""
    try:
        change, past, at_ms, node, body = msgpack.unpackb(value, use_list=False)
        found = Version(change, tuple(past), at_ms, node, body)
    except (ValueError, TypeError):
        return None
    are_ids = all(isinstance(it, bytes) for it in (found.change, *found.past))
    return found if are_ids and isinstance(at_ms, int) and isinstance(node, str) else None


def past_of(*changes: Iterable[bytes]) -> tuple[bytes, ...]:
    """As many of these as a version names; the nearest come first."""
    return tuple(dict.fromkeys(change for some in changes for change in some if change))[:ANCESTORS_KEPT]
