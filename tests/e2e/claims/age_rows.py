"""The rows in which daemons restart day after day, also while a member is away."""

from . import leaf_rows, rows
from .leaf_testbed import LEAF, LeafTestbed
from .rows import Moments
from .testbed import Testbed

DAYS = 14
"""Each day costs the start of a process, so the simulators cover the years."""


@rows.fault
def daily_restarts_while_a_member_is_away(bed: Testbed) -> Moments:
    bed.form()
    bed.kill("c")
    for day in range(DAYS):
        restart(bed, name := "ab"[day % 2], day)
        bed.write(name, ["default"])
    yield "the replicas have restarted many times without c"
    bed.start("c")
    yield "c has just returned"


@leaf_rows.fault
def daily_restarts(bed: LeafTestbed) -> Moments:
    """The leaf restarts every day: first beside both members, then while b is away, and then without any."""
    bed.form()
    for away in ("", "b", "a"):
        bed.kill(away)
        for day in range(DAYS // 2):
            restart(bed, LEAF, day)
            bed.write(sorted(bed.truth.running))
        yield f"the leaf has restarted many times, and {sorted(bed.truth.down)} are away"
    bed.start("b")
    restart(bed, LEAF, 0)
    yield "the leaf and the member that was away for longer have just started"
    bed.start("a")


def restart(bed: Testbed, name: str, day: int) -> None:
    """Restart a daemon. Every third day has a power cut."""
    (bed.stop if day % 3 else bed.kill)(name)
    bed.start(name)
