"""Tests of changing a node's tags at runtime, and of how the changes combine with startup options."""

import pytest

from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.errors import RequestError
from peernode.protocol.limits import TAG_CHARS_MAX, TAGS_MAX
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.tags import ChangeTags
from peernode.protocol.outcomes import Done

from ..fixtures.node import Peer, Rig, effects_of, outcomes, payloads

B = Peer("b")


def change_tags(rig: Rig, *remove: str, **tags: str) -> Rig:
    """Set and remove tags, commit the change, and return `rig`."""
    rig.handle(ChangeTags(None, tuple(tags.items()), remove))
    assert outcomes(rig.commit()) == [Done()]
    return rig


def restart(rig: Rig, **start_tags: str) -> Rig:
    """Restart the node with the given tags as its startup options."""
    return Rig(
        disk=rig.disk, run=rig.node.components.identity.run + 1, tags=tuple(start_tags.items())
    ).start()


def tags(rig: Rig) -> dict[str, str]:
    return dict(rig.node.queries.record.tags)


def test_tag_change_is_announced_once_durable() -> None:
    """Several tag changes in one commit publish one member record, together with the responses."""
    rig = Rig(tags=(("zone", "a"),)).start()
    rig.join(B)

    effects = rig.handle(ChangeTags(1, (("zone", "b"),)), ChangeTags(2, (("role", "web"),)))
    assert (payloads(effects, MemberRecord), outcomes(effects), tags(rig)) == ([], [], {"zone": "a"})

    done = rig.commit()
    (record,) = payloads(done, MemberRecord)
    assert isinstance(record, MemberRecord)
    assert (dict(record.tags), outcomes(done)) == ({"role": "web", "zone": "b"}, [Done(), Done()])


def test_no_op_change_is_not_announced() -> None:
    """Setting a tag to its current value, or removing an absent tag, stores and sends nothing."""
    rig = change_tags(Rig().start(), zone="b")
    rig.join(B)

    same = rig.handle(ChangeTags(None, (("zone", "b"),), ("role",)))
    assert (payloads(same, MemberRecord), outcomes(same), list(rig.staged)) == ([], [Done()], [])


def test_a_full_disk_changes_nothing() -> None:
    """A tag change that cannot be stored returns an error, and is neither applied nor announced."""
    rig = change_tags(Rig().start(), zone="a")
    rig.join(B)
    rig.handle(ChangeTags(None, (("zone", "b"),)))

    failed = rig.fail()
    (error,) = outcomes(failed)
    assert isinstance(error, RequestError) and error.code == "storage_full"
    assert (payloads(failed, MemberRecord), tags(rig)) == ([], {"zone": "a"})
    assert tags(change_tags(rig, role="web")) == {"role": "web", "zone": "a"}


def test_tag_change_is_not_a_state_change() -> None:
    """A peer's tag change emits no `MemberChanged`, which reports only member states."""
    rig = Rig().start()
    rig.join(B)

    effects = rig.receive(B, B.signed_record(1, tags=[("zone", "b")]))
    assert effects_of(effects, MemberChanged) == []
    assert rig.member(B).record.tags == [("zone", "b")]


def test_changes_outlast_restarts() -> None:
    """Tags set or removed at runtime stay so after a restart, with or without the original startup options."""
    rig = change_tags(Rig(tags=(("zone", "a"), ("old", "1"))).start(), "old", zone="b", role="web")
    assert tags(rig) == {"role": "web", "zone": "b"}

    bare = restart(rig)
    assert tags(bare) == {"role": "web", "zone": "b"}
    assert tags(restart(bare, zone="a", old="1")) == {"role": "web", "zone": "b"}


def test_new_startup_value_overrides_runtime_change() -> None:
    """An edited startup option is newer than a runtime change and discards it. Later changes apply again."""
    rig = change_tags(Rig(tags=(("zone", "a"), ("old", "1"))).start(), "old", zone="b", role="web")

    newer = restart(rig, zone="c", old="2", role="db")
    assert tags(newer) == {"old": "2", "role": "db", "zone": "c"}
    assert tags(restart(change_tags(newer, zone="d"), zone="c")) == {"zone": "d"}


@pytest.mark.parametrize(
    "bad",
    [
        {"": "v"},
        {"a=b": "v"},
        {"zone": "a\nb"},
        {"zone": "v" * (TAG_CHARS_MAX + 1)},
        {str(number): "v" for number in range(TAGS_MAX)},
    ],
)
def test_invalid_tags_are_rejected(bad: dict[str, str]) -> None:
    """One invalid tag rejects the whole change, because peers would reject the resulting member record."""
    rig = Rig(tags=(("first", "1"),)).start()

    (error,) = outcomes(rig.handle(ChangeTags(None, (("good", "1"), *bad.items()))))
    assert isinstance(error, RequestError) and error.code == "invalid"
    assert tags(rig) == {"first": "1"}


def test_startup_tags_take_priority_at_the_limit() -> None:
    """Startup tags displace runtime tags at `TAGS_MAX`, so the record stays valid. Tags can still be removed."""
    rig = change_tags(Rig().start(), **{f"changed{number}": "1" for number in range(TAGS_MAX)})

    full = restart(rig, **{f"given{number}": "1" for number in range(TAGS_MAX - 1)})
    assert len(tags(full)) == TAGS_MAX
    assert sum(name.startswith("given") for name in tags(full)) == TAGS_MAX - 1
    assert "given0" not in tags(change_tags(full, "given0"))
