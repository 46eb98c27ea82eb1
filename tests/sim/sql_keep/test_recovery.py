"""The history of a receive-only copy returns each state that the copy has shown, under the simulator's faults."""

import pytest

from peernode.bridges.sql_keep.history.reader import open_history
from peernode.bridges.sql_keep.history.recorder import HistoryRecorder
from peernode.bridges.sql_keep.recovery import write_database
from peernode.bridges.sql_keep.transfer import ignore_progress

from ..mutation import Seeded, after_init, caught_by, mutants_of, noop, wrap
from .schedules import play
from .simulation import Office, Simulation, read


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


@pytest.mark.seeds(100, sample=4)
def test_recovered_states_were_committed(seed):
    """Recovery gives what the copy showed at that time, also across new images and a change of the sender."""
    play_with_history(seed)


@caught_by(Seeded(play_with_history, range(10)), "recovered")
def saves_no_pages(patch):
    """A copy replaces pages without saving them."""
    patch.setattr(HistoryRecorder, "save_replaced", noop)


@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The check notices a deliberate bug."""
    mutant.assert_caught()
