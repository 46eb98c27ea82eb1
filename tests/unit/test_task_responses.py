"""Responses that a background task of the daemon gives outside a turn."""

from functools import partial
from types import SimpleNamespace

import trio

from peernode.admin.diagnostics import transfers
from peernode.runtime.runtime import Runtime


def test_the_response_of_a_survey_does_not_wait_for_the_next_turn(monkeypatch):
    """The clients are flushed after the reports are passed on, because an idle daemon has no turn for a second."""
    monkeypatch.setattr(transfers, "SURVEY_SLOTS", SimpleNamespace(get=lambda _: trio.CapacityLimiter(1)))
    events = []

    async def survey():
        async with trio.open_nursery() as nursery:
            runtime = SimpleNamespace(nursery=nursery, flush_clients=partial(events.append, "flushed"))
            runtime.start_task = partial(Runtime.start_task, runtime)
            api = SimpleNamespace(runtime=runtime, node=SimpleNamespace(members={}))
            transfers.survey_peers(api, (), lambda _: events.append("responded"))

    trio.run(survey)
    assert events == ["responded", "flushed"]
