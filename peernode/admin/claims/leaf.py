"""Implements `health`, `sync` and `ok-to-stop` for a leaf, from the state of its link and its member's answers.

The protocol core of a leaf knows only the local store. That is enough to show that the leaf is unhealthy or not in
sync, but never to show that it is healthy or in sync.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial

import trio

from peernode.protocol.core.completeness import Completeness
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.claims.stopping import OwnReports, StopVerdict
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.leaves.leaf.uplink import Uplink
from peernode.protocol.features.leaves.link import REFUSED_KEYSPACE, AskMember, UplinkStatus
from peernode.protocol.features.leaves.messages import Standing
from peernode.protocol.inputs import Barrier
from peernode.protocol.lifecycle.roster import Attendance
from peernode.protocol.types import NodeId

from ...api.api import Api
from ...api.callbacks import result_of
from ...api.findings import problem
from ...features.leaves.phrases import MEMBER_TROUBLE
from ...features.leaves.rules import NOT_OPENED, grant_text, stays_at_site
from ...features.leaves.summary_channel import UPLINK_NOTES
from ...features.surveys import survey_stores, surveyed_stop_verdict
from ...limits import CLAIM_POLL_S, LEAF_STANDING_S
from ...responses import NO_MEMBER, LeafStatus, NodeFinding, SyncPeer
from .interface import CatchUp, Comparison, KeyCopies, NodeClaims

ANY_MEMBER = "any member"
NOT_SERVED = "no member serves this leaf yet"
NOT_COMPARED = "this leaf has not yet compared all its ranges with a member"
UPLOAD_STALL_S = 600.0
"""How long a connected leaf's backlog of uploads may fail to shrink before that is a problem."""
UNASKED = Standing("", is_behind=False, unreachable=[])
"""A placeholder for a member's answer "I am up to date", used when a leaf does not ask, so as to cause no traffic."""


class LeafClaims(NodeClaims):
    """Says whether a leaf is connected, in sync and safe to stop."""

    def __init__(self, api: Api, uplink: Uplink) -> None:
        self._api = api
        self._node = api.node
        self._uplink = uplink
        self._notes = UPLINK_NOTES.get(api)
        self._questions = 0
        self._outbox = 0, 0.0
        """The number of unsent rows at the last check of `health`, and since when it has not fallen."""

    def is_cut_off(self) -> bool:
        return self._uplink.member is None

    def describe_self(self) -> str:
        link = "cut off" if self.is_cut_off() else f"connected to {self._member_name}"
        return f"this node is a leaf, outside the membership; {link}"

    def own_attendance(self, recorded: Attendance) -> tuple[Attendance, str]:
        if not self.is_cut_off():
            return recorded, "this node"
        away_ms = round((self._api.now().mono_s - self._notes.cut_off_s) * 1000)
        return Attendance(recorded.entry, False, None, away_ms), self.describe_self()

    def uplink_status(self) -> LeafStatus:
        status = self._uplink.status()
        return {
            "user": status.user,
            "member": None if self.is_cut_off() else self._member_name,
            "grants": [grant_text(leaf_range) for leaf_range in status.ranges],
            "waiting_rows": status.waiting_rows + status.refused_keys,
        }

    def uplink_silent_ms(self) -> int | None:
        return None if self.is_cut_off() else round(1000 * self._notes.silent_s())

    def findings(self) -> Iterator[NodeFinding]:
        api = self._api
        status = self._uplink.status()
        member = self._member_name
        if self.is_cut_off():
            remedy = api.shared.uplink_error.hint if api.shared.uplink_error else "see: peernode logs"
            yield problem("members", "uplink", self._cut_off_reason(), remedy, is_public=True)
        elif trouble := self._notes.member_trouble:
            text = f"{MEMBER_TROUBLE} {member} {trouble}"
            yield problem("members", "uplink", text, f"on {member}: peernode health")
        if status.damage:
            remedy = f"write the key again, or start a member that has it; on {member}: peernode health"
            yield problem("sync", "damage", status.damage, remedy)
        for text in self._unfilled_reasons() or [NOT_COMPARED] * (self._is_comparing() and not status.damage):
            yield problem("sync", text, text, "wait, and see: peernode sync status")
        if status.upload_problem:
            text = f"the member accepts no uploads for now: {status.upload_problem}"
            yield problem("sync", "uploads", text, f"on {member}: peernode health")
        for grant in status.unreplicated:
            text = f"this grant has no effect, because its keyspace is dropped, unnamed, sharded or voted: {grant}"
            yield problem(
                "keyspaces", grant, text, f"on a member: peernode user ungrant {status.user} {grant}"
            )
        for text in _waiting_reasons(status)[:1]:
            remedy = f"it is retried by itself; to see the cause, on {member}: peernode health"
            yield problem("sync", "waiting keys", text, remedy)
        if self._is_upload_stalled(status) and not (status.upload_problem or status.waiting_keys):
            text = f"the rows that wait for upload have not got fewer for {UPLOAD_STALL_S / 60:g} min"
            yield problem(
                "sync", "uploads", text, "check the speed of the link, and see: peernode sync status"
            )
        if status.refused_keys:
            text = f"writes that no member has taken are kept in the keyspace {REFUSED_KEYSPACE}"
            text += f", the latest because {status.refusal}" * bool(status.refusal)
            remedy = (
                f"list them with `peernode ls --keyspace {REFUSED_KEYSPACE}`; a write whose grant returns is "
                "uploaded by itself; of those that remain, write again what you need, and then delete them"
            )
            yield problem("sync", REFUSED_KEYSPACE, text, remedy, is_public=True)

    def completeness(self) -> tuple[str, str]:
        if reasons := self._unfilled_reasons():
            return "filling", reasons[0]
        stored, waiting = self._api.store.queries.completeness, self._node.claims.first_sync_error
        is_behind = stored is Completeness.CURRENT and self._is_comparing()
        return "behind" if is_behind else stored.name.lower(), waiting.message if waiting else ""

    def unready_reasons(self) -> list[str]:
        unfilled = ["this leaf has not yet received all keys of its grants"] * bool(self._unfilled_reasons())
        return self._node.claims.unready_reasons() + unfilled

    def compare(self, on_compared: Callable[[Comparison], None], *, is_passive: bool) -> None:
        async def ask() -> None:
            survey = self._node.survey_without_peers()
            on_compared(self._comparison(survey, await self._ask_member()))
            self._api.runtime.flush_clients()

        if not is_passive:
            self._api.runtime.start_task(ask)
        elif self._node.record.is_metered:
            on_compared(self._comparison(self._node.survey_without_peers(), UNASKED))
        else:
            survey_stores(self._api, lambda survey: on_compared(self._comparison(survey, UNASKED)))

    async def catch_up(self, deadline_s: float) -> CatchUp:
        """Wait until this leaf has its member's data, at most until `deadline_s`, and return what it still lacks.

        A missing connection counts as an unreachable member, so the leaf can still back up all that it has.
        """
        standing = await self._ask_member()
        survey: Survey = await result_of(partial(survey_stores, self._api))
        while self._is_comparing() and trio.current_time() < deadline_s:  # noqa: ASYNC110
            await trio.sleep(CLAIM_POLL_S)
        if standing is None or self.is_cut_off():
            return CatchUp(
                survey, [ANY_MEMBER], self._unfilled_reasons(), self._is_comparing(), is_answered=False
            )
        reasons = self._download_reasons(standing if standing.is_behind else UNASKED)
        return CatchUp(survey, [*standing.unreachable], reasons, self._is_comparing())

    async def stop_verdict(self, own: OwnReports) -> StopVerdict:
        """Judge whether this leaf may stop, which requires its member to confirm now that it has all writes.

        Earlier confirmations are not enough, because the member may have lost its disk since.
        """
        verdict, unconfirmed = await surveyed_stop_verdict(self._api, own), []
        was_drained = await self._await_empty_outbox()
        if await self._ask_member() is None:
            unconfirmed.append(f"no member confirms that it has this leaf's writes: {self._cut_off_reason()}")
        if self._api.store.queries.completeness is Completeness.DAMAGED:
            unconfirmed.append("this leaf has damaged rows, which no member may have; see: peernode health")
        unsent = self._upload_reasons(counts_outbox=bool(unconfirmed) or not was_drained)
        return StopVerdict(verdict.reasons + (unsent or unconfirmed), verdict.warnings)

    def copies_of(
        self, keyspace: str, entry: Entry, blob_holders: Collection[NodeId] | None, rows_max: int
    ) -> KeyCopies:
        """Return which nodes have this version of a key. On a leaf, it counts as synced once a member holds it.

        A key that is never uploaded is therefore never synced.
        """
        keyspace, member = self._node.canonical_keyspace_name(keyspace), self._member_name
        is_local = stays_at_site(keyspace, entry.key)
        missing = (
            [] if blob_holders is None or self._node.node_id in blob_holders else [self._node.config.name]
        )
        if is_local or not self._uplink.is_uploaded(keyspace, [entry.key]):
            is_stuck = is_local or self.is_cut_off()
            # If only a refused write is unsent, the member still holds the version that the leaf reads.
            is_held = not (is_local or missing) and self._uplink.is_uploaded(
                keyspace, [entry.key], counts_refused=False
            )
            return {
                "state": "not synced" if is_stuck else "syncing",
                "missing": [*missing, member],
                "holders": [member] if is_held else [],
            }
        if missing:  # a member takes a row only with its blob, but may have another member's row without it
            return {"state": "syncing", "missing": missing, "holders": []}
        return {"state": "synced", "missing": [], "holders": [member]}

    @property
    def _member_name(self) -> str:
        return self._notes.member_name or ANY_MEMBER

    def _is_upload_stalled(self, status: UplinkStatus) -> bool:
        (before, since_s), now_s = self._outbox, self._api.now().mono_s
        waiting = 0 if self.is_cut_off() else status.waiting_rows
        self._outbox = waiting, since_s if 0 < before <= waiting else now_s
        return now_s - self._outbox[1] > UPLOAD_STALL_S

    async def _await_empty_outbox(self) -> bool:
        """Wait up to `LEAF_STANDING_S` for a moment at which no row waits for upload, and return whether one came.

        At such a moment, a member has all earlier writes, even if a busy leaf has new ones waiting right afterwards.
        The result is also False if the leaf has not yet compared its keys with the member's.
        """
        with trio.move_on_after(LEAF_STANDING_S):
            while (status := self._uplink.status()).waiting_rows:
                if self.is_cut_off() or status.upload_problem or status.waiting_keys:
                    return False
                await trio.sleep(CLAIM_POLL_S)
            return status.is_compared
        return False

    async def _ask_member(self) -> Standing | None:
        """Ask the member whether it is up to date. Return None if the leaf is cut off, or gets no answer in time.

        This returns only when the changes that the member sent before its answer can be read on this leaf.
        """
        api, uplink = self._api, self._uplink
        number = self._questions = self._questions + 1
        api.dispatch(AskMember(number))
        with trio.move_on_after(api.node.config.survey_s + LEAF_STANDING_S):
            while uplink.member is not None and uplink.answer_to(number) is None:  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)
            await result_of(lambda on_passed: api.dispatch(Barrier(on_passed)))
            return uplink.answer_to(number)
        return None

    def _comparison(self, survey: Survey, standing: Standing | None) -> Comparison:
        """Build the result of `sync status`, with the leaf's member as its only peer.

        The `files` and `sql` commands read the member's row in that result to learn whether they may lack changes.
        """
        lacks = self._download_reasons(standing)
        member: SyncPeer = {
            "name": NO_MEMBER if self.is_cut_off() else self._member_name,
            "state": "dead" if self.is_cut_off() else "alive",
            "behind": 0,
            "ahead": self.uplink_status()["waiting_rows"],
            "last_sync_ms": None,
            "percent": None,
            "compared": not lacks,
        }
        return Comparison(
            self._node.claims.sync_problems(survey) + lacks + self._upload_reasons(), {None: member}
        )

    def _is_comparing(self) -> bool:
        """Return whether the leaf is connected, and has yet to compare its keys with the member's."""
        return not self.is_cut_off() and not self._uplink.status().is_compared

    def _unfilled_reasons(self) -> list[str]:
        """Return why some keys of the leaf's grants cannot be read yet."""
        if not self._uplink.user:
            return [NOT_OPENED.message]
        return [
            f"this leaf has not yet received all keys of the grant: {grant_text(leaf_range)}"
            for leaf_range in self._uplink.ranges
            if not leaf_range.is_filled
        ]

    def _download_reasons(self, standing: Standing | None) -> list[str]:
        if standing is None or self.is_cut_off():
            return [self._cut_off_reason()]
        if standing.problem:
            return [f"the member {self._member_name} {standing.problem}"]
        if damage := self._uplink.status().damage:
            return [damage]
        return self._unfilled_reasons() or [NOT_COMPARED] * self._is_comparing()

    def _upload_reasons(self, *, counts_outbox: bool = True) -> list[str]:
        """Return why some acknowledged writes may exist only on this leaf."""
        status, reasons = self._uplink.status(), []
        if status.waiting_rows and counts_outbox:
            cause = self._cut_off_reason() if self.is_cut_off() else status.upload_problem
            reasons.append(
                f"rows that wait for upload: {status.waiting_rows}" + f", because {cause}" * bool(cause)
            )
        if status.refused_keys:
            reasons.append(f"refused writes in the keyspace {REFUSED_KEYSPACE}: {status.refused_keys}")
        return reasons + _waiting_reasons(status)

    def _cut_off_reason(self) -> str:
        if not self.is_cut_off():
            return f"the member {self._member_name} does not answer"
        return error.message if (error := self._api.shared.uplink_error) else NOT_SERVED


def _waiting_reasons(status: UplinkStatus) -> list[str]:
    return [
        f"the key {key.decode(errors='replace')!r} in the keyspace {keyspace!r} waits for upload, because {why}"
        for keyspace, key, why in status.waiting_keys
    ]
