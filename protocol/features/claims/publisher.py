"""Publishes the state of this node's root store and of its disk in its member record.

The record needs no commit, so it also works on a full disk. The states of shard replicas are too many for it, and are
in the shard directory instead (sharding/replicas/supervisor.py).
"""

from collections.abc import Mapping

from ...core.completeness import Completeness
from ...core.component import Component, InputHandler
from ...core.rows import MetaRow
from ...core.turn import Turn
from ...inputs import DiskChecked
from ...membership.membership import Membership
from ...store_wiring import StoreComponents

PROBE_META_KEY = "probe"


class StatePublisher(Component):
    """Keeps the member record up to date. A brief state is left out, so that an ordinary start changes no record."""

    def __init__(self, root: StoreComponents, membership: Membership) -> None:
        self._root, self._membership = root, membership
        self._current_s: float | None = None
        """When the root store was last seen to be current, or else when the node started."""

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {DiskChecked: self._on_disk_checked}

    def tick(self, turn: Turn) -> None:
        state = self._root.completeness.state
        record = self._membership.record
        now_s = turn.now.mono_s
        if state is Completeness.CURRENT or self._current_s is None:
            self._current_s = now_s
        if record.forming or now_s <= self._current_s + self._root.config.behind_s:
            state = Completeness.CURRENT
        cannot_store = bool(self._root.disk.state.unwritable_reason)
        if (state, cannot_store) != (record.completeness, record.cannot_store) and not record.left:
            self._membership.publish_record(turn, completeness=state, cannot_store=cannot_store)

    def _on_disk_checked(self, turn: Turn, checked: DiskChecked) -> None:
        self._root.disk.state = checked.state
        if checked.state.needs_probe:  # a load balancer sends no writes to a node that is not ready
            turn.stage(MetaRow(PROBE_META_KEY, b""))
        self.tick(turn)
