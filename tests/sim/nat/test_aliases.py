"""A hub learns at which address it is reached, and every member puts that into its tickets."""

from functools import partial

import pytest

from peernode.protocol.membership import membership

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of
from .simulation import NatSwarm, quiet_plan


def tickets_have_the_addresses_that_work(layout, aliases):
    swarm = NatSwarm(0, layout, quiet_plan(layout))
    swarm.start()
    swarm.advance(15.0)
    hub = swarm.hubs[0]
    expected = {hub.address, *(f"{hub.name}:{it}" for it in aliases)}
    for name, host in swarm.hosts.items():
        listed = {it for it in host.node.queries.user_ticket_addresses(()) if it.startswith(f"{hub.name}:")}
        require(listed == expected, f"aliases: a ticket of {name} has {sorted(listed)} for the hub")


@pytest.mark.parametrize(("layout", "aliases"), [("F f a", ["private"]), ("H a b", [])])
def test_tickets_have_the_addresses_that_work(layout, aliases):
    """A hub has an alias only if some member cannot dial its advertised address."""
    tickets_have_the_addresses_that_work(layout, aliases)


@caught_by(partial(tickets_have_the_addresses_that_work, "F f a", ["private"]), "aliases")
def keeps_the_address_to_itself(patch):
    """A node does not tell the hub at which address it has reached it."""
    patch.setattr(membership, "report_alias", lambda *_: None)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
