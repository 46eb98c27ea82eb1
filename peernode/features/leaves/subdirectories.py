"""Compares each leaf's copy of a subdirectory with the same subdirectory on the members, for `leaf.list`.

The stored reports of `peernode files` on a member have only the checksum of its whole directory, so those processes
must be asked. That happens only after a checksum has changed, so an idle cluster sends no requests.
"""

from collections import defaultdict
from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from peernode.protocol.errors import Outcome
from peernode.protocol.features.events.request_reply import PublishRequest
from peernode.protocol.outcomes import CollectedReplies

from ...api.api import Api
from ...api.callbacks import result_of
from ...api.display_names import name_of
from ...bridge_reports import (
    Report,
    confirm_directories,
    decode_replies,
    equals_subtotal,
    subtotals_request,
    topic_of,
)
from ...text.leaves import Leaf
from ..surveys import metered_names
from .summary import reachable_reports

ANSWER_MS = 2000
"""How long the `peernode files` processes of a keyspace have to report their subdirectories' checksums."""
RETRY_S = 20.0
"""The time before `peernode files` is asked again about subdirectories for which it had no checksum."""
METERED_REQUEST_S = 300.0
"""The least time between two requests for checksums if they reach a member on a metered network."""

Copy = tuple[str, str, str]
"""The keyspace, the name and the checksum of a leaf's copy of a subdirectory."""


class Comparison(NamedTuple):
    """The cached results of comparing the leaves' copies of subdirectories of one keyspace with the members' files.

    Each of `results` says whether the copy is equal, or is None if that is unknown. The results stay valid while the
    members' whole directories have the checksums `totals`.
    """

    totals: set[int]
    results: dict[Copy, bool | None]
    made_s: float


class SubdirectoryComparison:
    """Compares the leaves' copies of subdirectories with the members'.

    `differing` has the copies that differed at the last call of `compare`.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._comparisons: dict[str, Comparison] = {}
        self.differing: set[Copy] = set()

    async def compare(self, leaves: Iterable[Leaf]) -> None:
        copies, wholes = defaultdict[str, set[Copy]](set), defaultdict[str, list[Report]](list)
        for bridge in (bridge for leaf in leaves if not leaf["replaced"] for bridge in leaf["bridges"]):
            if bridge.get("subtotal") and bridge["state"] == "idle":
                copies[bridge["keyspace"]].add(
                    (bridge["keyspace"], bridge["subdirectory"], bridge["subtotal"])
                )
        for kind, report in reachable_reports(self._api) if copies else ():
            if kind == "files" and "subdirectory" not in report and report["keyspace"] in copies:
                wholes[report["keyspace"]].append(report)
        self._comparisons = {name: await self._renewed(name, copies[name], wholes[name]) for name in wholes}
        results = (
            result for comparison in self._comparisons.values() for result in comparison.results.items()
        )
        self.differing = {copy for copy, is_equal in results if is_equal is False}

    async def _renewed(self, keyspace: str, copies: set[Copy], wholes: list[Report]) -> Comparison:
        api = self._api
        totals = {whole["total"] for whole in wholes}
        now_s = self._api.now().mono_s
        last = self._comparisons.get(keyspace, Comparison(set(), {}, -inf))
        is_valid = last.totals == totals and copies <= last.results.keys()
        if is_valid and (None not in last.results.values() or now_s < last.made_s + RETRY_S):
            return last
        if now_s < last.made_s + METERED_REQUEST_S and metered_names(api):
            return last
        data = subtotals_request(name for _, name, _ in copies)
        outcome: Outcome = await result_of(
            lambda done: api.dispatch(PublishRequest(done, topic_of(keyspace), data, ANSWER_MS))
        )
        received = outcome.replies if isinstance(outcome, CollectedReplies) else ()
        replies = decode_replies("files", ((name_of(api, reply.node), reply.data) for reply in received))
        current = confirm_directories(wholes, replies)[0]
        results = {
            copy: equals_subtotal({"subdirectory": copy[1], "subtotal": copy[2]}, current) for copy in copies
        }
        return Comparison(totals, results, now_s)
