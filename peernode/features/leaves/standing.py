"""Answers the leaves that ask whether this member is up to date. One survey of the members serves all of them."""

from functools import partial

import trio

from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.claims.wording import short_list
from peernode.protocol.features.leaves.link import AnswerLeaf, LeafAsked
from peernode.protocol.features.leaves.messages import Standing
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import LinkId

from ...api.api import Api
from ...api.callbacks import result_of
from ...limits import CLAIM_POLL_S, STOP_CHECK_S
from ..surveys import dead_dropped_names, survey_stores, unreachable_names


class StandingReporter:
    """Answers leaves that ask whether this member is up to date, by querying the other members' version vectors.

    It does so at most once in `CLAIM_POLL_S`, however many leaves ask.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._waiting: set[LinkId] = set()
        self._next_survey_s = 0.0
        api.runtime.subscribe(LeafAsked, self._on_asked)

    def _on_asked(self, asked: LeafAsked) -> None:
        if not self._waiting:
            self._api.runtime.start_task(self._answer)
        self._waiting.add(asked.link)

    async def _answer(self) -> None:
        api = self._api
        await trio.sleep_until(self._next_survey_s)
        links, self._waiting = self._waiting, set()
        self._next_survey_s = trio.current_time() + CLAIM_POLL_S
        survey: Survey = await result_of(partial(survey_stores, api))
        with trio.move_on_after(STOP_CHECK_S):
            while api.node.claims.members_ahead(survey):  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)
        standing = self._standing(survey)
        for link in links:
            api.dispatch(AnswerLeaf(link, standing))

    def _standing(self, survey: Survey) -> Standing:
        node, problem = self._api.node, ""
        ahead, unreached = node.claims.members_ahead(survey), node.claims.unreached_members(survey)
        silent = [
            node.label_of(peer) for peer in unreached if node.members[peer].state is not MemberState.LEFT
        ]
        if ahead:
            problem = f"has not received all writes of {short_list(sorted(map(node.label_of, ahead)))}"
        elif names := sorted(silent + dead_dropped_names(self._api)):
            problem = f"gets no answer from {short_list(names)}"
        return Standing(problem, bool(ahead), unreachable_names(self._api, survey))
