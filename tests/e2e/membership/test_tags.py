"""`peernode tags` with real daemons: propagation to other members, and persistence across a crash."""

import json

import pytest

from peernode.client import Client, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemons


def tags_of(node: Client, name: str) -> dict[str, str]:
    """Return the tags of the member `name`, as `node` knows them."""
    return next(member["tags"] for member in node.members() if member["name"] == name)


def test_tag_changes_propagate_and_survive_a_kill(daemons: Daemons) -> None:
    """Tag changes reach the other node without a membership notification, and survive a restart."""

    def call(*arguments: str) -> dict[str, str]:
        result = daemons.command("tags", *arguments, "--node", "a", "--json")
        assert result.returncode == 0, result.stderr
        tags = json.loads(result.stdout)
        assert isinstance(tags, dict)
        return tags

    a = daemons("a").start("--tag", "zone=north", "--tag", "old=1")
    b = daemons("b").start("--seed", a.address)
    with b.connect() as node:
        wait_until(lambda: node.status()["links"] == 1 and b.state_of("a") == "alive")
        with node.members_subscribe() as notices:
            assert call("set", "zone=south", "cafe\u0301=1") == {
                "caf\u00e9": "1",
                "old": "1",
                "zone": "south",
            }
            assert call("rm", "old") == call() == {"caf\u00e9": "1", "zone": "south"}
            wait_until(lambda: tags_of(node, "a") == call())
            a.kill()
            wait_until(lambda: b.state_of("a") != "alive")
            first = notices.hear(DEADLINE_S)
        assert first is not None and first.params["state"] != "alive"

        a.start("--tag", "zone=north", "--tag", "old=1")
        assert call() == {"caf\u00e9": "1", "zone": "south"}
        wait_until(lambda: b.state_of("a") == "alive" and tags_of(node, "a") == call())

    listing = daemons.command("members", "--node", "b", "--tag", "zone=south", "--json")
    assert [member["name"] for member in json.loads(listing.stdout)] == ["a"]


@pytest.mark.fast
def test_tags_in_python(daemons: Daemons) -> None:
    """`set_tags` can set and remove tags in one call, and rejects an invalid tag with a reason."""
    with daemons("a").start().connect() as node:
        assert node.set_tags({"zone": "a", "role": "web"}) == {"role": "web", "zone": "a"}
        assert node.set_tags({"zone": "b"}, remove=["role", "none"]) == node.tags() == {"zone": "b"}
        assert node.set_tags(remove="zone") == tags_of(node, "a") == {}
        with pytest.raises(PeernodeError, match="without control characters"):
            node.set_tags({"zone": "a\nb"})
