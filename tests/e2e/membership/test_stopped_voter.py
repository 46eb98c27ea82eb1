"""The alert treats a voter that was stopped as absent, and blames no other member while a majority remains."""

from peernode.cli.leaf_list import member_problems
from peernode.client import Client

from ...waiting import wait_until
from ..harness.daemons import Daemons


def lost_votes(node: Client) -> set[str]:
    """Return the members for which a lost voter of `bank` is listed, once `health` has found one."""
    wait_until(lambda: "cannot vote on the keyspace bank" in str(node.health()["reasons"]))
    return {member["name"] for member in member_problems(node) if "bank" in str(member["site_problems"])}


def test_stopped_voter_is_no_problem_of_the_others(daemons: Daemons) -> None:
    """One stopped voter of three is only away. The loss of the majority, or of a forgotten voter, is a problem."""
    first, second, third = daemons.start("abc")
    with first.connect() as node:
        node.create_keyspace("bank", policy="coordinated", voters=["a", "b", "c"])
        third.terminate()
        assert lost_votes(node) == set()
        node.call("cluster.forget", name="c")
        wait_until(lambda: lost_votes(node) == {"a"})
        second.terminate()
        wait_until(lambda: "start the other voters" in str(member_problems(node)[0]["site_problems"]))
