"""The positions from which subscribers resume, in the form in which clients keep them.

A position lists the last event that the subscriber has passed in each run (start) of each publisher, by the
publisher's name. A node that has not yet heard from all its peers cannot list their earlier events. It therefore adds
the time at which the subscription began, so that the next daemon on the same machine can tell those events by their
age.
"""

from collections.abc import Mapping
from functools import cache
from math import inf
from pathlib import Path

from peernode.protocol.features.events.replay_buffer import StreamId
from peernode.protocol.types import NodeId, node_text

from ...api.api import Api
from ...api.display_names import name_of
lazy from ...client.transport.resume_state import BOOT_ORIGIN_PREFIX

StreamCursor = tuple[str, int, int]
"""A position in one publisher's event stream: (node name, run, seq).

It covers the events up to sequence number `seq` that the node published in that run (one start of the daemon).
"""


class ResumePosition:
    """The position that a client has passed as `resume`."""

    def __init__(self, api: Api, cursors: list[StreamCursor]) -> None:
        self._api = api
        self._by_name: dict[str, dict[int, int]] = {}
        self._of_any_name: dict[int, int] = {}
        self.since_s = -inf
        """When the subscription began, if the position says so by this machine's present boot clock."""
        for origin, run, seq in sorted(cursors, key=lambda cursor: cursor[1:]):
            if origin == boot_origin():
                self.since_s = run / 1000
            else:
                self._by_name.setdefault(origin, {})[run] = self._of_any_name[run] = seq

    def received(self, node: NodeId) -> Mapping[int, int]:
        """Return the last sequence number that the client has passed in each run of `node`, oldest run first.

        Nodes that share a name are told apart by their run ids. So is a node whose name this node does not know. If
        the client's earlier node did not know it, the position has the beginning of the id instead.
        """
        name = name_of(self._api, node)
        short_id = node_text(node)[:8]
        if name == short_id:
            return self._of_any_name
        runs = self._by_name.get(name, {})
        return dict(sorted((self._by_name[short_id] | runs).items())) if short_id in self._by_name else runs


def named_cursors(api: Api, seqs: Mapping[StreamId, int]) -> list[StreamCursor]:
    """Convert positions in the nodes' event streams into a client's event cursors, which use node names.

    `seqs` maps (node id, run) to a sequence number. A run is one start of a node.
    """
    return [(name_of(api, node), run, seq) for (node, run), seq in seqs.items()]


def start_time_cursors(api: Api) -> list[StreamCursor]:
    """Return a cursor whose run is the boot clock's time in ms, if earlier events may still reach this node.

    That is so while a member is absent, because it may be the only node that knows of its own events.
    """
    now = api.now()
    origin = boot_origin()
    is_joining = api.node.root_store.completeness.awaits_first_sync
    misses_member = not all(member.is_present for member in api.node.attendance(now).values())
    awaits_replay = is_joining or misses_member or now.mono_s < api.node.events_replayed_by_s
    return [(origin, int(now.mono_s * 1000), 0)] if origin and awaits_replay else []


@cache
def boot_origin() -> str | None:
    """Return an origin that is no valid node name and changes at each boot, or None without a boot id."""
    try:
        return BOOT_ORIGIN_PREFIX + Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return None
