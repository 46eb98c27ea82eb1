"""The history of a receive-only copy returns each state that the copy has shown, under the simulator's faults."""

from itertools import pairwise

import pytest

from peernode.bridges.history_space import GAP_MS_MIN
from peernode.bridges.sql_keep.copies.history.reader import open_history, periods
from peernode.bridges.sql_keep.copies.history.recorder import HistoryRecorder
from peernode.bridges.sql_keep.copies.recovery import write_database
from peernode.bridges.sql_keep.sender.sender import Sender
from peernode.bridges.sql_keep.shared.transfer import ignore_progress

from ..mutation import Seeded, after_init, caught_by, mutants_of, noop, wrap
from .conftest import on_member_and_leaf
from .schedules import play
from .simulation import Office, Simulation, read, simulated


def play_with_history(seed):
    shown = {}

    def run(original, office):
        original(office)
        if office.content is not None:
            shown.setdefault(office, {})[office.role.at_ms] = office.content

    def end(original, simulation, *shop):
        original(simulation, *shop)
        for office in simulation.offices:
            check_recovery(office, shown[office])

    with pytest.MonkeyPatch.context() as patch:
        after_init(patch, Simulation, lambda it: setattr(it, "history_s", 86400))
        wrap(patch, Office, "run", run)
        wrap(patch, Simulation, "end", end)
        play(seed)


def check_recovery(office, shown):
    """`shown` has the copy's contents by their time, which is 0 if a restarted bridge did not know it yet."""
    office.kill()
    target = office.path.with_name("recovered.db")
    with open_history(office.path, ignore_progress) as history:
        for at_ms in filter(None, shown):
            state, _ = history.last_before(at_ms + 1)
            assert state is not None, f"recovered: the state of {at_ms} is lost"
            write_database(target, state.mark, history.pages(state, target.parent), ignore_progress)
            assert read(target) == shown[at_ms], f"recovered: not the committed state of {at_ms}"
            target.unlink()
        for later, state in pairwise(history.states()):
            since_ms, until_ms = state.mark.at_ms, later.mark.at_ms
            if not state.has_gap and until_ms - since_ms >= GAP_MS_MIN:
                content = shown[until_ms]
                while content != shown[since_ms]:
                    content, committed_ms = office.simulation.origins[content]
                    assert until_ms - committed_ms < GAP_MS_MIN, f"gap: none is shown after {since_ms}"


def gaps_after(prepare, size):
    """Return how many gaps a copy shows if the application writes `size` bytes after `prepare` and a long pause."""
    with simulated() as simulation:
        simulation.history_s, shop, office = 86400, simulation.shop, simulation.offices[0]
        shop.write(size=3000)
        simulation.end()
        prepare(shop)
        simulation.settle()
        shop.write(size=size)
        shop.node.is_online = True
        simulation.sync()
        shop.run()
        simulation.end()
        office.kill()
        with open_history(office.path, ignore_progress) as history:
            return [it.status for it in periods(history.states())].count("missed")


def stop(shop):
    shop.kill()


def disconnect(shop):
    shop.node.is_online = False


def write_while_stopped(shop):
    stop(shop)
    shop.write()


def write_while_offline(shop):
    disconnect(shop)
    shop.write()


@pytest.mark.fast
@pytest.mark.parametrize("size", [1, 2000, 20_000], ids=["one record", "several records", "a new image"])
@pytest.mark.parametrize(
    ("prepare", "gaps"),
    [(noop, 0), (stop, 0), (disconnect, 0), (write_while_stopped, 1), (write_while_offline, 1)],
)
@on_member_and_leaf
def test_only_changes_that_were_held_back_leave_a_gap(prepare, gaps, size):
    """A restart of the sender, an idle outage and a large change leave none."""
    assert gaps_after(prepare, size) == gaps


@pytest.mark.seeds(100, sample=4)
def test_recovered_states_were_committed(seed):
    """Recovery gives what the copy showed at that time, also across new images and a change of the sender."""
    play_with_history(seed)


@caught_by(Seeded(play_with_history, range(10)), "recovered")
def saves_no_pages(patch):
    """A copy replaces pages without saving them."""
    patch.setattr(HistoryRecorder, "save_replaced", noop)


def sale_during_an_outage():
    assert gaps_after(write_while_offline, 1) == 1, "gap: none is shown"


@caught_by(sale_during_an_outage, "gap")
def names_the_previous_version_after_an_outage(patch):
    """A sender does not notice that it has held changes back."""

    def commit(original, sender):
        sender._matched_s = sender._step_s
        return original(sender)

    wrap(patch, Sender, "_commit", commit)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The check notices a deliberate bug."""
    mutant.assert_caught()
