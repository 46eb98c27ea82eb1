"""Starts the surveys in which the members report on their stores (protocol/features/claims/survey.py)."""

from __future__ import annotations

from collections.abc import Callable

from peernode.protocol.errors import Outcome
from peernode.protocol.features.claims.survey import Survey, SurveyStores

from ..api.api import Api


def survey_stores(api: Api, on_survey: Callable[[Survey], None], *, checks_links: bool = False) -> None:
    """Ask the members about their stores. A node that is unable to ask, as on a full disk, has reached none."""

    def on_outcome(outcome: Outcome) -> None:
        on_survey(outcome if isinstance(outcome, Survey) else api.node.survey_without_peers())

    api.dispatch(SurveyStores(on_outcome, checks_links))


def with_indirect_peers(api: Api, proceed: Callable[[], None]) -> None:
    """Call `proceed` once the indirect peers that answer have a link, and have announced their writes."""
    if api.node.indirect_peers:
        survey_stores(api, lambda _: proceed())
    else:
        proceed()
