"""The methods whose answer rests on a survey of the members' stores: `node.ok_to_stop` and `sync.wait`.

The decisions are made in protocol/features/claims/. This module waits for them, and adds what only the runtime knows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated

import msgspec
import trio

from peernode.protocol.features.claims.stopping import OwnReports
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.claims.wording import short_list
from peernode.protocol.membership.table import MemberState

from ..api.api import Api
from ..api.callbacks import result_of
from ..api.rpc_types import NoParams, Params, Responder
from ..api.session_tokens import encode_token
from ..features.leaves import claims as leaves
from ..features.sharding.sync_wait import wait_for_shards
from ..features.surveys import survey_stores
from ..limits import CLAIM_POLL_S, STOP_CHECK_S, SYNC_WAIT_MS_MAX
from ..responses import CaughtUp, MissingData, OkToStop


class SyncWait(Params, frozen=True):
    """Parameters of `sync.wait`. `keyspaces` names the sharded keyspaces to include; by default, all are."""

    keyspaces: tuple[str, ...] | None = None
    timeout_ms: Annotated[int, msgspec.Meta(ge=0, le=SYNC_WAIT_MS_MAX)] = 1000


async def settled_survey(
    api: Api,
    own: OwnReports,
    has_obstacle: Callable[[OwnReports, Survey], object],
    *,
    checks_links: bool = False,
) -> Survey:
    """Survey the members until this node could stop, or for `STOP_CHECK_S`, and return the last survey."""
    deadline_s = trio.current_time() + STOP_CHECK_S
    while True:
        survey: Survey = await result_of(partial(survey_stores, api, checks_links=checks_links))
        if not has_obstacle(own, survey) or trio.current_time() >= deadline_s:
            return survey
        await trio.sleep(CLAIM_POLL_S)


def ok_to_stop(api: Api, _: NoParams, respond: Responder[OkToStop]) -> None:
    """Report whether everything stays available without this node, with all writes that were acknowledged so far."""
    own, check = api.node.own_reports(), api.node.stop_check

    async def judge() -> None:
        survey = await settled_survey(
            api, own, lambda *evidence: check.verdict(*evidence).reasons, checks_links=True
        )
        reasons, warnings = check.verdict(own, survey)
        reasons += leaves.stop_reasons(api, await leaves.ask_member(api))
        if (
            not reasons
            and api.runtime.blobs.is_in_use
            and (blobs := await api.runtime.blobs.handoff.sole_copies())
        ):
            reasons.append(f"no reachable member has a copy of {blobs}")
        respond({"ok": not reasons, "reasons": reasons, "warnings": warnings})
        api.runtime.flush_clients()

    api.runtime.start_task(judge)


def wait(api: Api, params: SyncWait, respond: Responder[CaughtUp]) -> None:
    """Wait until reads through this node see all that the reachable members hold now, and report what they do not."""

    async def catch_up() -> None:
        deadline_s = trio.current_time() + params.timeout_ms / 1000
        stored = api.runtime.write_trace.stored_count
        standing = await leaves.ask_member(api)
        survey: Survey = await result_of(partial(survey_stores, api))

        def is_behind() -> bool:
            return bool(api.node.claims.members_ahead(survey)) or leaves.is_comparing(api)

        while is_behind() and trio.current_time() < deadline_s:  # noqa: ASYNC110
            await trio.sleep(CLAIM_POLL_S)
        missing: list[MissingData] = [
            {"state": "rolled_back" if it.is_rollback else "lost", "reason": it.line}
            for it in api.runtime.losses.incidents
        ]
        if ahead := api.node.claims.members_ahead(survey):
            names = short_list(sorted(api.node.label_of(it) for it in ahead))
            cause = (
                f", because {problem}" if (problem := api.runtime.disk.measure().unwritable_reason) else ""
            )
            missing.append(
                {"state": "behind", "reason": f"this node has not received all writes of {names}{cause}"}
            )
        heads, missing_shards = await wait_for_shards(api, params.keyspaces, survey)
        missing += missing_shards
        response: CaughtUp = {
            "token": encode_token(api, heads),
            "unreachable": unreachable_names(api, survey),
            "missing": sorted(missing, key=lambda it: (it.get("keyspace", ""), it.get("shard", 0))),
            "has_progress": is_behind() and api.runtime.write_trace.stored_count > stored,
        }
        respond(leaves.amend_catch_up(api, response, standing))
        api.runtime.flush_clients()

    if error := api.store.queries.filling_error:
        respond(error)
    else:
        api.runtime.start_task(catch_up)


def unreachable_names(api: Api, survey: Survey) -> list[str]:
    """Name the members that did not answer, except those that left cleanly and have been replaced."""
    return [
        api.node.label_of(node)
        for node in api.node.claims.unreached_members(survey)
        if not (api.node.members[node].state is MemberState.LEFT and api.node.is_replaced(node))
    ]
