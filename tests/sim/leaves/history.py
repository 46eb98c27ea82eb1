"""The writes of clients, and what a key may hold after them."""

import re
from dataclasses import dataclass

from ..cluster.checks import require
from ..cluster.hosts import Host

Key = tuple[str, bytes]
Values = frozenset[bytes]
DELETED = b"(deleted)"


@dataclass(eq=False)
class Write:
    """A client's request. `seen` are the values that it had read.

    A leaf's write whose timestamp is far ahead gets another one when the clock is repaired. It then counts as made at
    some moment between the request and the repair, so its timestamp lies between `earliest` and `latest`. A member's
    write keeps its timestamp, unless the members lose it and a leaf uploads it again (`earliest_if_kept`).
    """

    host: Host
    value: bytes | int | None
    seen: Values
    earliest: int = 0
    latest: int = 0
    earliest_if_kept: int = 0
    is_acked: bool = False
    is_excused: bool = False
    """Whether its client has given it up, or a lost disk may have had the only copy."""
    is_set_aside: bool = False
    """Whether `local/refused` shows its key now."""
    is_spread: bool = False
    """Whether all members have had it."""
    is_rewritten: bool = False
    """Whether a leaf may write its value again, when it repairs the timestamp of a TTL refresh."""
    is_erased: bool = False
    """Whether its leaf has been without the key since, for lack of a grant."""
    keepers: tuple[Host, ...] = ()
    """The leaves that had the only copies when a member was restored."""
    field: bytes = b""

    @property
    def counts(self) -> bool:
        """Whether the write must take effect. Any other write may."""
        return self.is_acked and not (self.is_excused or self.is_set_aside)


def is_plain(key: Key) -> bool:
    """Return whether a key has one value, and the last write wins."""
    return key[0] == "data" and not key[1][-1:].isalpha()


def check_key(key: Key, values: Values, writes: list[Write]) -> None:
    """The last letter of a key says how it is judged: `c` counter, `s` set, `h` hash, and `w` need only converge."""
    if key[1].endswith(b"w") or key[1].startswith(b"x/"):
        return
    if key[1].endswith(b"c"):
        total, least, most = int(min(values, default=b"0")), sum(it.counts for it in writes), len(writes)
        require(total <= most, f"once: {key} counts {total} after {most} increments")
        require(least <= total, f"last write: {key} counts {total}, not {least}..{most}")
        return
    returned = values - {it.value for it in writes}
    for old in (it for it in writes if it.value in values):
        if any(it.counts and _replaces(it, old) for it in writes):
            returned |= {old.value}
    require(not returned, f"once: {set(returned)} has returned under {key}")
    if key[1].endswith(b"h"):
        for field in sorted({it.field for it in writes}):
            _check_last_write(key, values, [it for it in writes if it.field == field])
    elif is_plain(key):
        _check_last_write(key, values, writes)
    else:
        unseen = {it.value for it in writes if it.counts and it.value}.difference(*(it.seen for it in writes))
        require(unseen <= values, f"last write: {unseen - values} is missing under {key}")


def _replaces(new: Write, old: Write) -> bool:
    return old.value in new.seen and not (old.is_rewritten and old.latest >= new.earliest)


def _check_last_write(key: Key, values: Values, writes: list[Write]) -> None:
    """As between members, a write that a delete had not seen can return once the tombstone is purged."""
    last = max((it.earliest for it in writes if it.counts), default=0)
    allowed = [it.value for it in writes if it.latest >= last or not it.is_acked]
    is_right = not last or None in allowed or values.intersection(allowed)
    require(bool(is_right), f"last write: {key} ends as {set(values)}, not as one of {allowed}")


def may_replace(before: Write, shown: Write | None, writes: list[Write]) -> bool:
    """Return whether a leaf that has shown one write of a plain key may show another, or none."""
    later = [it for it in writes if it is not before and (it.latest or before.earliest) >= before.earliest]
    later = [it for it in later if not _replaces(before, it)]
    return any(it is shown or it.value is None or it.is_excused or it.is_set_aside for it in later)


def check_shown(key: Key, shown: bytes, own: list[Write], writes: list[Write]) -> None:
    """Check what `local/refused` shows for a key. `own` are the writes of which that leaf may have the only copy."""
    aside = [it for it in own if it.is_set_aside]
    if key[1].endswith(b"c"):
        amount = re.fullmatch(rb"\(incremented by (\d+)\)", shown)
        is_right = amount is not None and int(amount[1]) <= len(writes)
    elif key[1][-1:].isalpha():
        return
    else:  # the refresh of a TTL is shown as the value that it keeps
        is_right = shown in {it.value for it in writes} or (
            shown == DELETED and None in {it.value for it in aside}
        )
    require(is_right, f"only copy: the refused write of {key} is shown as {shown}")
