"""Records incidents in which acknowledged writes were lost from this node's disk.

An incident is reported, even across restarts, until an operator acknowledges it. If the node had peers, the next
completed sync also clears it, because there is no way to know whether the peers lacked any of the lost data.

The file `losses` has one line for each incident, as every release expects. The file `losses.json` has the incidents
with their kinds. A line that it lacks was written by version 0.4 or earlier.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from peernode.protocol.core.effects import StoreAltered
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.types import FullKey

from ..limits import LOSSES_MAX
from ..log import Log
from ..migrations.losses import parse_loss
from .data_dir import DataDir
from .integrity_checks import IntegrityResult, is_corruption

PEER_RECOVERY_SUFFIX = "; this node can recover only the data that other members hold"


class Incident(msgspec.Struct, frozen=True):
    """One loss of data. `line` is the time and the `description`, as `health` shows them."""

    line: str
    description: str
    is_rollback: bool
    """Whether the store has returned to an earlier state, as when an older copy has replaced the database."""
    is_recoverable: bool
    """Whether peers may hold the data, so that the next completed sync clears the incident."""


class DataLossLog:
    """The unacknowledged incidents of data loss, mirrored in the data directory."""

    def __init__(self, data_dir: DataDir, log: Log | None = None) -> None:
        self._data_dir, self._log = data_dir, log
        self.incidents = _load(data_dir)

    def record(
        self, description: str, wall_ms: int, *, is_only_copy: bool = False, is_rollback: bool = False
    ) -> None:
        """Record an incident. `is_only_copy` means that no peer stores the data, so a sync does not clear it."""
        is_recoverable = self._data_dir.known_peers() != () and not is_only_copy
        description += PEER_RECOVERY_SUFFIX if is_recoverable else ""
        if self._log is not None:
            self._log.warning("store.loss", what=description)
        if all(incident.description != description for incident in self.incidents):
            # A failed start may have recorded it already.
            timestamp = datetime.fromtimestamp(wall_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            incident = Incident(f"{timestamp}: {description}", description, is_rollback, is_recoverable)
            self._save((*self.incidents, incident)[-LOSSES_MAX:])

    def on_altered(
        self, altered: StoreAltered, corrupt_keys: set[FullKey], wall_ms: int, *, has_members: bool
    ) -> Callable[[IntegrityResult], None]:
        """Record the loss that a scrub has found, and return the callback for the integrity check that follows.

        Missing keys that are not known to be corrupt are either hidden by a corrupt index or lost. Peers detect a
        loss by comparing digests, and repair it. A node without peers records the loss immediately, because the
        digests are being corrected now: if the daemon exited before the integrity check finished, no trace would
        remain. `has_members` says whether the store has rows of collections, which are hashed but not counted.
        """
        lost_keys = -altered.keys - sum(keyspace != MEMBERS_KEYSPACE for keyspace, _ in corrupt_keys)
        loss = f"{lost_keys} keys are gone from the disk"
        lacks_members = has_members and not (altered.keys or corrupt_keys)
        if lacks_members:
            loss = "the database was changed on disk: members of hashes, sets or sorted sets may be lost"
        if (lost_keys > 0 or lacks_members) and (altered.is_only_replica or not self._data_dir.has_peers):
            self.record(loss, wall_ms, is_only_copy=altered.is_only_replica)

        def on_checked(result: IntegrityResult) -> None:
            if is_corruption(result):  # the rebuild reports the rows that it cannot recover
                self.retract(loss)

        return on_checked

    def retract(self, description: str) -> None:
        self._save(tuple(incident for incident in self.incidents if incident.description != description))

    def acknowledge(self) -> None:
        self._save(())

    def on_synced(self) -> None:
        """Clear the incidents whose data can be recovered from peers, now that a sync has completed."""
        self._save(tuple(incident for incident in self.incidents if not incident.is_recoverable))

    def _save(self, incidents: tuple[Incident, ...]) -> None:
        if incidents == self.incidents:
            return
        self.incidents = incidents
        with suppress(OSError):  # on a full disk, the change lasts only until the daemon exits
            self._data_dir.save_losses(
                tuple(incident.line for incident in incidents), msgspec.json.encode(incidents)
            )


def _load(data_dir: DataDir) -> tuple[Incident, ...]:
    known: dict[str, Incident] = {}
    with suppress(OSError, *DECODE_ERRORS):  # the lines are the evidence, and are reported in any case
        known = {
            incident.line: incident
            for incident in msgspec.json.decode(data_dir.loss_kinds(), type=list[Incident])
        }
    return tuple(known.get(line) or Incident(line, *parse_loss(line)) for line in data_dir.losses())
