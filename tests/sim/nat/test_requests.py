"""No request starts late, twice or on a member that was not selected, and every verdict is true (requests.py)."""

import pytest

from peernode.client.permits import Question, ResponderState
from peernode.protocol.features.events import permits
from peernode.protocol.features.events.courier import Courier
from peernode.protocol.features.events.deliveries import Deliveries
from peernode.protocol.features.events.messages import Answer, Permit, RequestOffer
from peernode.protocol.features.events.permits import OpenRequest, PermitIssuer
from peernode.protocol.features.events.selected import SelectedRequests
from peernode.protocol.outcomes import MemberResult, Verdict

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from .requests import RequestRun


@pytest.mark.seeds(96, sample=2)
def test_random_requests(seed):
    """All invariants hold under random faults in a drawn network."""
    RequestRun(seed).play()


def formed(**changes):
    """Return a hub `n1` with three sites, whose commands take a second."""
    run = RequestRun(0, "H a b c", **changes)
    run.form()
    run.advance(6.0)
    for responder in run.responders.values():
        responder.work_s = lambda: 1.0
    return run


def expect(run, request, **verdicts):
    run.advance(30.0)
    run.check_verdicts()
    found = {name: verdict.value for name, verdict in run.verdicts(request).items()}
    require(found == verdicts, f"Q5: the verdicts are {found}")


def site_returns_after_the_end():
    run = formed()
    run.block(("n1", "n3"), ("n3", "n1"))
    run.request(run.hosts["n2"], None, 2.0)
    request, _ = run.request(run.hosts["n1"], ["n3", "n4"], 4.0)
    run.advance(5.0)
    run.clear_faults()
    expect(run, request, n3="not_delivered", n4="ok")


def interrupted_while_busy():
    run = formed()
    run.request(run.hosts["n1"], ["n3"], 20.0)
    run.advance(0.2)
    request, interrupt = run.request(run.hosts["n1"], ["n3"], 20.0)
    run.at(0.2, interrupt)
    expect(run, request, n3="not_delivered")


def paused_with_a_permit():
    run = formed()
    run.is_lost = lambda message: isinstance(message, Permit) and run.responders["n3"].pause(4.0)
    request, _ = run.request(run.hosts["n1"], ["n3"], 2.0)
    expect(run, request, n3="no_answer")


def permit_and_answer_are_lost():
    run, kinds = formed(), {Permit, Answer, RequestOffer}
    run.is_lost = lambda message: type(message) in kinds and not kinds.remove(type(message))
    request, _ = run.request(run.hosts["n2"], ["n3"], 25.0)
    expect(run, request, n3="ok")


def command_restarts_its_daemon():
    run = formed()
    request, _ = run.request(run.hosts["n2"], ["n3"], 25.0)
    run.until(lambda: request.starts, 3.0, "Q5: the request does not start")
    run.crash(run.hosts["n3"])
    run.at(3.0, lambda: run.boot(run.hosts["n3"]))
    expect(run, request, n3="ok")


def offered_again_before_the_permit():
    """The responder holds the request twice, from two runs of its daemon."""
    run = formed()
    run.responders["n3"].pause(8.0)
    run.is_lost = lambda message: isinstance(message, Answer) and run.now < lost_until_s
    lost_until_s = run.now + 12.0
    request, _ = run.request(run.hosts["n1"], ["n3"], 25.0)
    run.advance(1.0)
    run.crash(run.hosts["n3"])
    run.boot(run.hosts["n3"])
    expect(run, request, n3="ok")


def each_kind_of_member():
    run = formed()
    run.replace_responder("n1", is_old=True)
    run.responders["n2"].exit()
    run.crash(run.hosts["n4"], power=False)
    run.advance(0.1)
    request, _ = run.request(run.hosts["n1"], ["n1", "n2", "n3", "n4"], 3.0)
    expect(run, request, n1="too_old", n2="no_responder", n3="ok", n4="not_delivered")


def test_unselected_site_gets_no_traffic():
    """A large request from one site to another costs a third one nothing of its size."""
    run = formed()
    run.on_finish = lambda host, data: bytes(100_000)
    before = run.traffic["n4"]
    request, _ = run.request(run.hosts["n2"], ["n3"], 5.0)
    run.advance(3.0)
    assert run.verdicts(request) == {"n3": Verdict.OK}
    assert run.traffic["n4"] - before < 5000


@caught_by(site_returns_after_the_end, "Q1")
@caught_by(interrupted_while_busy, "Q1")
def permits_ended_requests(patch):
    """A request that is not open any more gets a permit too."""
    ended = lambda bid: OpenRequest(bid.topic, 1e9, noop, lambda *_: True)  # noqa: E731
    wrap(patch, PermitIssuer, "_find", lambda find, self, node, bid: find(self, node, bid) or ended(bid))


@caught_by(paused_with_a_permit, "Q1")
def counts_from_arrival(patch):
    """A permit is valid whenever the responder reads it."""
    patch.setattr("peernode.client.permits.Question", lambda attempt, asked_s: Question(attempt, 1e9))


@caught_by(offered_again_before_the_permit, "Q2")
def permits_every_delivery(patch):
    """A member's second delivery of a request gets a permit too."""
    patch.setattr(OpenRequest, "admits", lambda self, node, bid: (node, bid.index) not in self.answered)


@caught_by(interrupted_while_busy, "Q3")
def offers_to_all(patch):
    """Every linked member is offered the request, and admitted."""

    def send(original, self, turn, node, message):
        others = [it for it in self._links if it != node and isinstance(message, RequestOffer)]
        return [original(self, turn, it, message) for it in (*others, node)][-1]

    wrap(patch, Courier, "send", send)
    patch.setattr(OpenRequest, "admits", lambda *_: True)
    patch.setattr(SelectedRequests, "_may_start", lambda *_: True)


@caught_by(each_kind_of_member, "Q4")
def takes_silence_for_success(patch):
    """A member that has reported no failure has succeeded."""
    patch.setattr(
        SelectedRequests, "_result_of", lambda self, turn, batch, node: MemberResult(node, Verdict.OK)
    )


def answer_comes_too_late():
    run = formed()
    request, _ = run.request(run.hosts["n1"], ["n3"], 0.5)
    expect(run, request, n3="no_answer")


@caught_by(answer_comes_too_late, "Q4")
def forgets_its_permits(patch):
    """A member without an answer counts as not reached."""
    wrap(
        patch,
        SelectedRequests,
        "_result_of",
        lambda original, self, turn, batch, node: (
            batch.permits.holders.clear() or original(self, turn, batch, node)
        ),
    )


@caught_by(permit_and_answer_are_lost, "Q5")
def sends_once(patch):
    """A question for a permit is not repeated."""
    patch.setattr(Deliveries, "deadline_s", property(lambda _: 1e9))
    patch.setattr(Deliveries, "tick", noop)


@caught_by(command_restarts_its_daemon, "Q5")
def drops_answers_with_the_connection(patch):
    """A responder does not repeat its answers to a restarted daemon."""
    wrap(
        patch,
        ResponderState,
        "_due_calls",
        lambda due, self, now_s: self._answers.clear() or due(self, now_s),
    )


def slow_responder_is_paused():
    """The requester's clock is 10% fast, and the responder's 10% slow. The permit waits until after the timeout."""
    run = formed()
    responder = run.responders["n3"]
    responder.clock_rate = 0.9 / 1.1
    request, _ = run.request(run.hosts["n1"], ["n3"], 4.0)
    while not responder._asked_s:
        run.advance(0.0005)
    responder.pause(request.timeout_at_s + 0.05 - run.now)
    run.advance(6.0)


@caught_by(slow_responder_is_paused, "Q1")
def assumes_equal_clock_rates(patch):
    """A permit lasts for all the time that the request has left."""
    patch.setattr(permits, "CLOCK_RATE_RATIO_MAX", 1)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS))
def test_script(script):
    """Each script passes without a mutant."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
