"""Keeps a node's plain writes of a key apart from its conditional ones, which another turn or member executes.

A plain write in between would be concurrent with the decision, and one of the two could undo the other. For example,
`APPEND` would restore the TTL that an `EXPIRE` has just changed. The clients of one node must not notice that.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ..api.api import Api, FeatureState

Resume = Callable[[], None]

ANY_KEY = b""
"""Stands for the keys of a write such as FLUSHDB, and is therefore among those of every conditional write."""
UNDECLARED_KEYS = b"\0undeclared"
"""Stands for the keys that a script computes, and is therefore among those of every plain write."""


class Waiting(NamedTuple):
    """The requests that wait for one key. Each kind runs together, so that a busy key still shares round trips."""

    plain: dict[Resume, None]
    conditional: dict[Resume, None]


class KeyOrder:
    """Holds a plain write back until the conditional writes of its key have their responses.

    Further conditional writes of that key then wait too, so the delay is that of one decision. Keys are compared
    without their keyspaces, because a transaction or a script can select another one.
    """

    def __init__(self) -> None:
        self.undecided: dict[bytes, int] = {}
        """For each key, the number of this node's conditional writes that have no response yet."""
        self.starting_count = 0
        """How many of them wait for the node's start. Later ones must queue behind these."""
        self._waiting: dict[bytes, Waiting] = {}

    def begin(self, keys: Iterable[bytes]) -> None:
        undecided = self.undecided
        for key in (ANY_KEY, *keys):
            undecided[key] = undecided.get(key, 0) + 1

    def end(self, keys: Iterable[bytes]) -> None:
        undecided, released = self.undecided, list[Waiting]()
        for key in (ANY_KEY, *keys):
            if count := undecided.pop(key) - 1:
                undecided[key] = count
            elif key in self._waiting:
                released.append(self._waiting.pop(key))
        for waiting in released:
            for resume in (*waiting.plain, *waiting.conditional):
                resume()

    def try_hold(self, keys: Sequence[bytes], resume: Resume, *, is_conditional: bool) -> bool:
        """Return whether a write must wait. If so, `resume` is called when it should ask again."""
        if (key := self.awaited_key(keys) if is_conditional else self.undecided_key(keys)) is None:
            return False
        waiting = self._waiting.setdefault(key, Waiting({}, {}))
        (waiting.conditional if is_conditional else waiting.plain)[resume] = None
        return True

    def undecided_key(self, keys: Sequence[bytes]) -> bytes | None:
        """Return a key that a plain write of `keys` would have to wait for."""
        return next(filter(self.undecided.__contains__, (UNDECLARED_KEYS, *keys)), None)

    def awaited_key(self, keys: Sequence[bytes]) -> bytes | None:
        """Return a key that a plain write waits for, and that a conditional write of `keys` would keep from it."""
        if not self._waiting:
            return None
        shared = self._waiting if UNDECLARED_KEYS in keys else (ANY_KEY, UNDECLARED_KEYS, *keys)
        return next(filter(self._waiting.__contains__, shared), None)


KEY_ORDER = FeatureState(lambda _: KeyOrder())


def must_wait(api: Api, keys: Sequence[bytes], retry: Resume, *, is_conditional: bool = False) -> bool:
    """Return whether an RPC method's write waits for its turn. `retry` is then called later.

    Ask right before the write, because a conditional one can begin during any other wait.
    """
    order = KEY_ORDER.get(api)
    return bool(order.undecided) and order.try_hold(keys, retry, is_conditional=is_conditional)
