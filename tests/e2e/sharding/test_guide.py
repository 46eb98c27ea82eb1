"""Runs the examples of the guide to sharding.

They forward writes, which fail if a member stalls for a few seconds. They therefore run with long deadlines and
timeouts, and not on the cluster that the other guides share.
"""

from ...waiting import wait_until
from ..docs.examples import SHARDING, Step, blocks_of, run_step, shell_in, steps_of
from .deadlines import PATIENT


def test_sharding_guide(daemons):
    """Every block of the page produces its documented output."""
    first = daemons("n1").start(prefix=PATIENT)
    for name in ("n2", "n3"):
        daemons(name).start("--seed", first.address, prefix=PATIENT)
    daemons.await_links()
    wait_until(lambda: first.state_of("n2") == first.state_of("n3") == "alive", what="all members")
    with shell_in(daemons.home) as shell:
        shell.run("export PEERNODE_NODE=n1")
        bindings = {}
        for step in (it for block in blocks_of(SHARDING) for it in steps_of(block)):
            bindings |= run_step(Step(f"{step.command} --timeout 50s", step.shown), shell, bindings)
