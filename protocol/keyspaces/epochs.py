"""Epochs: the history of the voter sets of each coordinated keyspace.

A keyspace's definition lists the voters of the first epoch. Each later epoch begins with a `NextVoters` entry.
Either the previous voters agreed on it in a transaction (see commit/reconfig/state_transfer.py), or an operator
forced it after a majority of them was permanently lost. These entries are in the system keyspace, so they replicate
to every member. They are never deleted, because a transaction is always completed by the voters of its own epoch.
"""

import msgspec

from ..errors import try_decode
from .definitions import INTERNAL_KEY_PREFIX
from .voter_identity import FIRST_EPOCH, VoterId, check_voters

INTEGER_BYTES = 8


class ForcedChange(msgspec.Struct, frozen=True, array_like=True):
    """The record of a forced replacement of a keyspace's voters.

    Writes and in-doubt transactions that only the `lost` voters had may be gone. `by` is the name of the node on
    which the change was forced.
    """

    at_ms: int
    by: str
    lost: tuple[VoterId, ...]


class NextVoters(msgspec.Struct, frozen=True, array_like=True):
    """The voter set that starts a new epoch of a keyspace, sorted by node id.

    `forced` is set if it was installed without the agreement of the previous voters. `is_automatic` means that no
    operator chose these voters, so they may be replaced as members join and leave.
    """

    voters: tuple[VoterId, ...]
    forced: ForcedChange | None = None
    is_automatic: bool = False


class Epochs:
    """An index of the locally stored voter changes, by keyspace and epoch."""

    def __init__(self) -> None:
        self._changes: dict[int, dict[int, NextVoters]] = {}
        self._initially_automatic: set[int] = set()
        """The keyspaces whose first voters were chosen automatically rather than by an operator."""

    def apply_entry(self, key: bytes, value: bytes | None) -> None:
        """Update the index of voter sets (epochs) from an internal key of the system keyspace and its value."""
        voter_group, change = parse_epoch_key(key), decode(value)
        if len(key) == len(automatic_voters_key(0)) and value is not None:
            self._initially_automatic.add(int.from_bytes(key[len(INTERNAL_KEY_PREFIX) :], "big"))
        elif voter_group is not None and change is not None:
            self._changes.setdefault(voter_group[0], {})[voter_group[1]] = change

    def current(self, keyspace: int) -> int:
        """Return the latest locally known epoch of a keyspace."""
        changes = self._changes.get(keyspace)
        return max(changes) if changes else FIRST_EPOCH

    def is_automatic(self, keyspace: int, epoch: int) -> bool:
        """Return whether an epoch's voters were chosen automatically rather than by an operator."""
        change = self.voter_change(keyspace, epoch)
        return change.is_automatic if change is not None else keyspace in self._initially_automatic

    def voter_change(self, keyspace: int, epoch: int) -> NextVoters | None:
        """Return the voter set that started an epoch, or None for the first epoch or an unknown one."""
        return self._changes.get(keyspace, {}).get(epoch)

    def latest_voters(self, keyspace: int) -> tuple[VoterId, ...]:
        """Return the voters of a keyspace's current epoch, or () if it is still in the first."""
        change = self.voter_change(keyspace, self.current(keyspace))
        return change.voters if change is not None else ()

    def forced_at_ms(self, keyspace: int) -> dict[int, int]:
        """Return, for each epoch of a keyspace whose voters were installed by force, when that happened."""
        changes = self._changes.get(keyspace)
        return (
            {epoch: successor.forced.at_ms for epoch, successor in changes.items() if successor.forced}
            if changes
            else {}
        )

    def after(self, voter_group: tuple[int, int]) -> list[tuple[int, int]]:
        """Return (keyspace, epoch) for each known later epoch of the group's keyspace. There may be gaps."""
        keyspace, epoch = voter_group
        return [(keyspace, later) for later in self._changes.get(keyspace, ()) if later > epoch]

    def all(self) -> list[tuple[int, int]]:
        """Return (keyspace, epoch) for every known epoch that began with a voter change."""
        return [(keyspace, epoch) for keyspace, changes in self._changes.items() for epoch in changes]

    def reconfigured(self) -> list[tuple[int, int]]:
        """Return (keyspace, latest epoch) for every keyspace whose voters were ever replaced."""
        return [(keyspace, max(changes)) for keyspace, changes in sorted(self._changes.items())]


def epoch_key(keyspace: int, epoch: int) -> bytes:
    """Return the system keyspace key under which the voters of an epoch are stored."""
    return (
        INTERNAL_KEY_PREFIX + keyspace.to_bytes(INTEGER_BYTES, "big") + epoch.to_bytes(INTEGER_BYTES, "big")
    )


def automatic_voters_key(keyspace: int) -> bytes:
    """Return the system keyspace key that marks a keyspace's first voters as automatically chosen."""
    return INTERNAL_KEY_PREFIX + keyspace.to_bytes(INTEGER_BYTES, "big")


def parse_epoch_key(key: bytes) -> tuple[int, int] | None:
    """Return the (keyspace, epoch) in a key built by `epoch_key`.

    Returns None for any other key, or if the epoch is out of range.
    """
    if len(key) != len(INTERNAL_KEY_PREFIX) + 2 * INTEGER_BYTES or not key.startswith(INTERNAL_KEY_PREFIX):
        return None
    keyspace = int.from_bytes(key[1 : 1 + INTEGER_BYTES], "big")
    epoch = int.from_bytes(key[1 + INTEGER_BYTES :], "big")
    return (keyspace, epoch) if FIRST_EPOCH < epoch < 1 << 63 else None


def encode(change: NextVoters) -> bytes:
    return msgspec.msgpack.encode(change)


def decode(value: bytes | None) -> NextVoters | None:
    """Decode a stored `NextVoters`. Return None if it is missing, malformed or has an invalid voter set."""
    if (change := try_decode(value, NextVoters)) is None:
        return None
    is_valid = check_voters(change.voters) is None and list(change.voters) == sorted(change.voters)
    return change if is_valid else None
