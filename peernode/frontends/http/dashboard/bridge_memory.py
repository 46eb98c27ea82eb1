"""Remembers the last report of each bridge, so that the dashboard can list those that have stopped or are away.

A report is an ephemeral key, which disappears with its bridge or its member. Each node that serves HTTP therefore
keeps the last ones in a file of its own. That needs no traffic, and works for bridges of every release.
"""

from contextlib import suppress

import msgspec
import trio

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.kv.reads import ScanPage

from ....api.api import Api, FeatureState
from ....bridge_reports import COMMANDS, REPORTS_KEYSPACE, Report, decode_report
from ....limits import DASHBOARD_BRIDGES_MAX, DASHBOARD_SCAN_BYTES_MAX, STOPPED_BRIDGE_KEPT_S

OBSERVE_S = 10.0
"""The interval at which the reports are read while no dashboard is open."""
SAVE_S = 3600.0
"""How often the file is saved while no bridge starts or stops, to update when each was last seen."""


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """A bridge's last stored report, and the cluster time at which that report was last seen in the store."""

    value: bytes
    seen_ms: int


class BridgeMemory:
    """Remembers the last report of each running or stopped bridge of the current members, by the report's key."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._running: set[bytes] = set()
        self._sightings: dict[bytes, Sighting] = {}
        with suppress(OSError, *DECODE_ERRORS):  # running bridges are found again
            content = api.runtime.data_dir.known_bridges()
            self._sightings = msgspec.msgpack.decode(content, type=dict[bytes, Sighting])

    async def run(self) -> None:
        saved, saved_s = (set[bytes](), {*self._sightings}), trio.current_time()
        while True:
            await trio.sleep(OBSERVE_S)
            self._observe()
            keys = (self._running, {*self._sightings})
            if keys != saved or (self._running and trio.current_time() > saved_s + SAVE_S):
                saved, saved_s = keys, trio.current_time()
                content = msgspec.msgpack.encode(self._sightings)
                with suppress(OSError):  # a full disk is reported elsewhere
                    await trio.to_thread.run_sync(self._api.runtime.data_dir.save_known_bridges, content)

    def gone(self) -> list[Report]:
        """Return the last reports of the bridges that are gone. `gone_ms` is the time since each was last seen."""
        self._observe()
        now_ms = self._api.node.time_ms(self._api.now())
        return [
            as_running(key, report) | {"gone_ms": max(0, now_ms - sighting.seen_ms)}
            for key, sighting in self._sightings.items()
            if key not in self._running and (report := decode_report(key, sighting.value))
        ]

    def _observe(self) -> None:
        api, now_ms = self._api, self._api.node.time_ms(self._api.now())
        page = api.store.queries.scan(
            REPORTS_KEYSPACE, b"", None, DASHBOARD_BRIDGES_MAX, api.now(), bytes_max=DASHBOARD_SCAN_BYTES_MAX
        )
        if not isinstance(page, ScanPage) or page.next is not None:
            self._running = {*self._sightings}  # no bridge is known to be gone
            return
        current = {entry.key: Sighting(entry.value or b"", now_ms) for entry in page.items}
        self._running = {*current}
        gone = {key: sighting for key, sighting in self._sightings.items() if key not in current}
        if gone:
            running = {_subject(key, sighting) for key, sighting in current.items()}
            roster = sorted(
                api.node.attendance(api.now()).values(), key=lambda attendance: attendance.is_present
            )
            presence = {attendance.entry.name: attendance.is_present for attendance in roster}
            gone = {
                key: sighting
                for key, sighting in gone.items()
                if self._is_missed(key, sighting, running, presence, now_ms)
            }
        self._sightings = dict([*current.items(), *gone.items()][:DASHBOARD_BRIDGES_MAX])

    def _is_missed(
        self,
        key: bytes,
        sighting: Sighting,
        running: set[Subject | None],
        presence: dict[str, bool],
        now_ms: int,
    ) -> bool:
        """Return whether a bridge that is gone should still be listed.

        It should if no other bridge runs for the same member and keyspace, and either its member is away or it has
        stopped within `STOPPED_BRIDGE_KEPT_S`.
        """
        subject = _subject(key, sighting)
        if subject is None or subject in running:
            return False
        is_recent = now_ms < sighting.seen_ms + 1000 * STOPPED_BRIDGE_KEPT_S
        return subject[0] in presence and (is_recent or not presence[subject[0]])


Subject = tuple[str, str]
"""The member and the keyspace of a bridge."""
BRIDGE_MEMORY = FeatureState(BridgeMemory)


def as_running(key: bytes, report: Report) -> Report:
    """Return a stored report with the dashboard's own fields added, as for a running bridge that is not compared yet.

    They replace any fields of the same names, so that the writer of the report cannot set them.
    """
    own = {"key": key.decode(errors="replace"), "command": COMMANDS[key.partition(b"/")[0].decode()]}
    unjudged: Report = {"version": None, "equal": None, "is_confirmed": False, "gone_ms": None, "doubts": []}
    return report | own | unjudged


def _subject(key: bytes, sighting: Sighting) -> Subject | None:
    report = decode_report(key, sighting.value)
    return (report and (report["node"], report["keyspace"])) or None
