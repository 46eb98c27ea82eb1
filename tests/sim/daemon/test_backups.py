"""Backups on whole daemons in virtual time, and the mutants of their scan. The invariants are in backups.py."""

import pytest
import trio
from msgspec.structs import replace

from peernode.protocol.commit.cuts import component, scan
from peernode.protocol.commit.cuts.component import CloseCut, CutOpened, OpenCut, ReadCut
from peernode.protocol.commit.cuts.holds import VoteHolds
from peernode.protocol.commit.cuts.scan import CutScan
from peernode.protocol.commit.cuts.taker import CutTaker
from peernode.protocol.commit.hold_budget import HoldBudget
from peernode.protocol.commit.messages import ReportRequest
from peernode.protocol.commit.request_handlers import Transactions
from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.commit.voter import LocalVoter
from peernode.protocol.inputs import ACKS_WAIT_MS, Put
from peernode.protocol.replica.replica import Replica

from ..mutation import Seeded, caught_by, during, mutants_of, noop, wrap
from .backups import ACCOUNTS, KEYSPACES, TOTAL, Bank, calm_run, faulty_run, slow_run, with_bank


def test_backups_are_whole_and_fail_no_transfer() -> None:
    """Voters and another member take backups of two keyspaces, while four coordinators create and delete keys."""
    calm_run(0, backups=3)


@pytest.mark.long
@pytest.mark.seeds(30, sample=1)
def test_backups_are_whole_under_faults(seed: int) -> None:
    """A backup that names no keyspace as left out has the right sum."""
    faulty_run(seed)


def default_timeouts() -> None:
    """The transactions have the time to wait for a hold."""
    slow_run(0, ACKS_WAIT_MS, can_wait=True, delay_s=0.35)


def time_for_one_attempt() -> None:
    """The transactions end each hold, so the backups succeed only after them."""
    slow_run(0, 950, can_wait=False)


def time_for_two_attempts() -> None:
    """The transactions wait for a hold, but not until its end."""
    slow_run(0, 2000, can_wait=False)


def links_have_just_slowed() -> None:
    """There is time for one attempt, but the measured round trip is still that of a LAN."""
    slow_run(0, 700, can_wait=False, delay_s=0.2, is_sudden=True)


SLOW_RUNS = default_timeouts, time_for_one_attempt, time_for_two_attempts, links_have_just_slowed


@pytest.mark.long
@pytest.mark.parametrize("run", SLOW_RUNS, ids=lambda run: run.__name__)
def test_backups_fail_no_transaction_on_slow_links(run) -> None:
    """A hold lasts as long as the round trips require, but takes at most half of a transaction's timeout."""
    run()


def keyspace_is_created_during_the_cut() -> None:
    """Money moves to a new keyspace between the first two rounds of a cut."""

    async def script(bank: Bank) -> None:
        await bank.start(3)
        host, is_moved = bank.hosts[0], False

        def on_caught_up(original, self, turn, first):
            if is_moved:
                original(self, turn, first)
            else:
                self._rounds.timers.after(
                    turn.now, 0.1, lambda turn: on_caught_up(original, self, turn, first)
                )

        async with trio.open_nursery() as nursery:
            with pytest.MonkeyPatch.context() as patch:
                wrap(patch, CutTaker, "_on_caught_up", on_caught_up)
                nursery.start_soon(bank.back_up, host)
                await bank.create("later")
                await bank.transfer(host, ACCOUNTS[0], ("later", b"0"))
                is_moved = True

    assert with_bank(0, script) == {"backup": 1, "transfer": 1}


def commit_is_staged_at_the_pin() -> None:
    """A scan begins, and is read, while the values of an acknowledged commit are not on disk yet."""

    async def script(bank: Bank) -> None:
        await bank.start(1)
        await trio.sleep(1)
        (host,) = bank.hosts
        components = host.runtime.core.components
        await host.ask(lambda ref: Put(ref, KEYSPACES[0], b"key", b"0"))
        names = {components.keyspaces.resolve(KEYSPACES[0]).id: KEYSPACES[0]}
        page = CutScan(components.replica, components.store, names, b"key").next_page(0)
        assert [item.key for item in page.items] == [b"key"], f"B4: the scan has {page.items}"

    with_bank(0, script)


def test_cut_has_staged_entries() -> None:
    """A commit is acknowledged before its values are durable."""
    commit_is_staged_at_the_pin()


def holds_are_requested_without_end() -> None:
    """A member asks for holds again and again, and never releases them."""

    async def script(bank: Bank) -> None:
        await bank.start(3)
        components = bank.hosts[0].runtime.core.components
        commit, keyspace = components.transactions.commit, components.keyspaces.resolve(KEYSPACES[0]).id
        group = keyspace, components.transactions.voter_sets.epoch(keyspace)

        def request_holds(turn) -> None:
            for voter in components.transactions.voter_sets.voters(group):
                commit.outbox.send(voter, ReportRequest((0, 0), group, True))
            commit.rounds.timers.after(turn.now, 0.002, request_holds)

        commit.rounds.timers.after(bank.hosts[0].environment.now(), 0, request_holds)
        for _ in range(3):
            outcome = None
            with trio.move_on_after(
                ACKS_WAIT_MS / 2000
            ):  # by then, the transaction itself would end the hold
                outcome = await bank.hosts[1].ask(lambda ref: Put(ref, KEYSPACES[0], b"key", b"0"))
            assert isinstance(outcome, TxnCommitted), f"B5: {outcome}"

    with_bank(0, script)


@pytest.mark.long
def test_cut_includes_a_keyspace_that_is_created_meanwhile() -> None:
    """A transaction may span it and an older one."""
    keyspace_is_created_during_the_cut()


@pytest.mark.long
def test_holds_cannot_starve_writers() -> None:
    """After a hold, a voter declines the next for as long."""
    holds_are_requested_without_end()


def majority_is_missing() -> None:
    """Two of three voters lack the protocol."""

    def hold(*_: object) -> None:
        raise AssertionError("B7: a voter was asked to hold")

    async def script(bank: Bank) -> None:
        await bank.start(3)
        opened = await bank.hosts[0].ask(lambda ref: OpenCut(ref, object()))
        assert (opened.names, sorted(opened.left_out)) == ([], sorted(KEYSPACES))
        assert "upgrade n1, n2" in opened.left_out[KEYSPACES[0]]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Transactions, "can_report", lambda self, node: node == self._me)
        patch.setattr(VoteHolds, "hold", hold)
        with_bank(0, script)


def test_keyspaces_without_a_majority_are_named_and_not_held() -> None:
    """A voter that lacks the protocol is absent, and is named. No voter is asked to hold without a majority."""
    majority_is_missing()


def test_cut_is_bounded_in_number_time_and_memory(monkeypatch) -> None:
    """A second cut waits until the first is closed or idle, and too many changes during a scan fail it."""
    monkeypatch.setattr(scan, "CUT_BYTES_MAX", 2 * scan.KEY_OVERHEAD_BYTES)

    async def script(bank: Bank) -> None:
        await bank.start(1)
        await trio.sleep(1)
        (host,), first, second = bank.hosts, object(), object()

        async def opens(owner: object, **options: object) -> bool:
            return isinstance(await host.ask(lambda ref: OpenCut(ref, owner, **options)), CutOpened)

        assert await opens(first) and not await opens(second)
        assert await opens(object(), may_hold=False)
        host.runtime.dispatch(CloseCut(first))
        assert await opens(second) and not await opens(first)
        await trio.sleep(component.IDLE_MAX_S)
        assert await opens(first)
        assert await host.ask(lambda ref: ReadCut(ref, second)) == component.NO_CUT
        await bank.transfer(host, ACCOUNTS[0], ACCOUNTS[TOTAL])
        assert await host.ask(lambda ref: ReadCut(ref, first)) == scan.TOO_MANY_CHANGES
        assert await opens(second)

    with_bank(0, script)


CALM_RUNS = Seeded(calm_run, range(20))


@caught_by(CALM_RUNS, "B4")
def scans_the_present(patch):
    """The scan does not preserve the values that later commits replace."""
    patch.setattr(CutScan, "preserve", noop)


@caught_by(CALM_RUNS, "B4")
def lists_later_keys(patch):
    """The scan does not skip a key that was absent at the time of the cut."""
    wrap(patch, CutScan, "_skip", lambda original, self, key, entry: entry and original(self, key, entry))


@caught_by(CALM_RUNS, "B4")
def repeats_passed_keys(patch):
    """A key that changes after the scan has listed it is listed again."""

    def is_unread(self, full_key):
        return full_key[0] in self._keyspaces and full_key not in self._changed

    patch.setattr(CutScan, "_is_unread", is_unread)


@caught_by(default_timeouts, "B5")
def voters_do_not_hold(patch):
    """Busy voters go on voting, so that no cut is confirmed."""
    patch.setattr(VoteHolds, "hold", noop)


@caught_by(default_timeouts, "B5")
def hold_ignores_the_round_trip(patch):
    """A hold ends after a second, however slow the links are."""
    wrap(patch, VoteHolds, "hold", lambda original, *args: original(*args[:-1], 0.0))


@caught_by(time_for_two_attempts, "B6")
def holds_urgent_transactions(patch):
    """A voter refuses a transaction that has no time for another attempt."""

    def check_prepare(original, self, turn, step, index):
        return original(self, turn, replace(step, can_wait=True), index)

    wrap(patch, LocalVoter, "_check_prepare", check_prepare)


@caught_by(time_for_one_attempt, "B6")
def refusal_takes_no_time(patch):
    """A coordinator offers to wait although the refusal alone would use up the timeout."""
    patch.setattr(HoldBudget, "_refusal_s", lambda *_: 0.0)


@caught_by(links_have_just_slowed, "B6")
def trusts_the_measured_round_trip(patch):
    """A coordinator ignores how long its latest attempt has taken."""
    patch.setattr(HoldBudget, "last_attempt_s", property(lambda _: 0.0, noop), raising=False)


@caught_by(majority_is_missing, "B7")
def holds_without_a_majority(patch):
    """The voters are asked to hold although the first round has failed."""

    def on_caught_up(original, self, turn, first):
        first.lacking.clear()
        original(self, turn, first)

    wrap(patch, CutTaker, "_on_caught_up", on_caught_up)


@caught_by(commit_is_staged_at_the_pin, "B4")
def pins_only_stored_entries(patch):
    """The cut omits the entries that are staged, but not yet on disk."""
    during(patch, CutScan, "__init__", Replica, "staged_entries", lambda _: [])


@caught_by(keyspace_is_created_during_the_cut, "B4")
def overlooks_new_keyspaces(patch):
    """The keyspaces of a cut are those at the beginning of its attempt."""
    during(patch, CutTaker, "_on_held", CutTaker, "_remaining", lambda _: set())


@caught_by(holds_are_requested_without_end, "B5")
def holds_again_at_once(patch):
    """A voter accepts a hold as soon as the last one has ended."""
    patch.setattr(VoteHolds, "_end", lambda self, _: self._holders.clear())


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
