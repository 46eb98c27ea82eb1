"""The faults of members that leaves must survive. Scripts and random schedules share them, with their checks."""

from collections.abc import Callable
from typing import NamedTuple

from peernode.protocol.access.rights import Level
from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.features.leaves.rows import owner_of
from peernode.protocol.types import NodeId

from ..cluster.checks import require
from ..cluster.fakes import Disk
from ..cluster.hosts import Host
from .corrupt_disk import corrupt
from .fleet import GC_AGE_S, KEYSPACES, usual_grants
from .history import DELETED, Key, Values, Write, is_plain
from .world import NAMES, World

PASSAGE_S = 1.5
"""The time in which a write reaches the member. A partition that lasts so long ends before any purge."""


class Backup(NamedTuple):
    """The archive of `backup --identity`, and the writes and grants that it certainly has."""

    member: Host
    disk: Disk
    writes: set[Write]
    grants: dict[str, dict[bytes, Level]]


def back_up(world: World, member: Host) -> Backup:
    if all(leaf in world.uplinks for leaf in world.leaves):
        world.soon(world.is_calm, 0.5)
    return Backup(member, member.disk.copy(), {it for it in world.writes if it.is_spread}, dict(world.grants))


def restore(world: World, backup: Backup) -> None:
    """Lose a member's machine, and start the member from a backup on a new one.

    A write that no member is sure to have must survive if a leaf has it and may write its key.
    """
    world.crash(member := backup.member)
    is_alone = len(world.members) == 1
    for key, writes in world.history.items():
        for write in writes:
            write.is_spread &= write in backup.writes or not is_alone
            if not write.is_spread:
                write.keepers = tuple(it for it in world.leaves if _keeps(world, it, key, write))
                write.is_excused |= not write.keepers
                write.earliest = write.earliest_if_kept or write.earliest
    member.disk, member.data_dir_id = backup.disk.copy(), world.rng.randbytes(16)
    world.boot(member)
    if is_alone:
        world.grants = dict(backup.grants)


def _keeps(world: World, leaf: Host, key: Key, write: Write) -> bool:
    is_own = write.host is leaf
    if is_own and write.is_set_aside:
        return True
    if not world.may(leaf, Level.WRITE, key):
        return False
    if isinstance(write.value, bytes):
        return write.value in world.read(leaf, key)
    if write.value is None:  # a leaf purges the tombstones that it has uploaded
        return is_own and not world.is_uploaded(leaf, key) and write is world.history[key][-1]
    return is_own and not write.is_erased


def delete_and_purge(world: World, member: Host, key: Key) -> None:
    """Delete a key of any type, and wait until the member has purged its rows, and then their tombstones."""

    def is_purged() -> bool:
        owners = filter(None, map(owner_of, member.disk.entries.values()))
        return not any((NAMES.get(keyspace), name) == key for keyspace, name in owners)

    world.delete(member, key)
    world.until(is_purged, 70, "no tombstone is purged")
    world.advance(GC_AGE_S + 2)


def run_ahead(world: World, members: list[Host], lead_ms: int, *, is_synchronized: bool = False) -> None:
    """Stop members together, and start them with their clocks ahead by `lead_ms`, which may be 0."""
    world.lead_ms = max(world.lead_ms, lead_ms)
    for member in members:
        world.crash(member)
        member.skew_ms, member.is_synchronized = lead_ms, is_synchronized
    for member in members:
        world.boot(member)


def serve_from(
    world: World, leaf: Host, member: Host, within_s: float = 40, *, is_compared: bool = True
) -> None:
    """Dial a member until it serves the leaf, and by default until the leaf has compared its ranges."""

    def is_served() -> bool:
        _redial(world, leaf, member)
        status = leaf.node.components.uplink.status()
        return status.is_compared if is_compared else status.member is not None

    world.connect(leaf, member)
    world.until(is_served, within_s, f"converges: {member.name} does not serve {leaf.name}")


def _redial(world: World, leaf: Host, member: Host) -> None:
    if leaf not in world.uplinks:
        world.connect(leaf, member)


def lack_grant(world: World, leaf: Host, stale: Host, write: Callable[[], object]) -> None:
    """Let a leaf write under a new grant, and then connect it to a member that has not heard of that grant."""
    world.set_grants(leaf.name, {b"prices/": Level.READ})
    world.advance(0.2)
    heal = world.cut_off(stale)
    world.set_grants(leaf.name, usual_grants(leaf.name))
    serve_from(world, leaf, world.members[0], PASSAGE_S)
    world.disconnect(leaf)
    write()
    world.advance(0.05)
    serve_from(world, leaf, stale, PASSAGE_S)
    heal()


def lack_version(world: World, leaf: Host, key: Key, source: Host, stale: Host) -> None:
    """Let a leaf edit a key with siblings, and upload that to a member that lacks the version before."""
    serve_from(world, leaf, source, PASSAGE_S)
    heal, value = world.cut_off(stale), world.put(source, key)
    world.until(lambda: value in world.read(leaf, key), PASSAGE_S, "converges: a version does not arrive")
    world.connect(leaf, stale)
    world.put(leaf, key)
    require_passage(world, leaf, key)
    heal()


def lack_room(world: World, leaf: Host, key: Key, partner: Key) -> None:
    """Let a leaf write two keys in one commit, while the member has no room for the blob of the second."""
    blob, value = world.new_blob(), world.new_value()
    world.stuck_blobs.add(blob)
    world.put_many(leaf, {partner: value, key: blob.packed})
    require_passage(world, leaf, key)
    is_divided = value in world.read(world.uplinks[leaf].member, partner)
    require(not is_divided, f"passes: {partner} has arrived without the rest of its commit")
    world.at(world.rng.uniform(0, 2), lambda: world.stuck_blobs.discard(blob))


def damage(world: World, leaf: Host, member: Host, key: Key) -> None:
    """Flip a bit in a row of a key. An operator writes it again if no leaf may.

    The row may still be on its way to a leaf. That leaf then cannot read the key until the row is repaired.
    """
    values, held = world.read(member, key), {it: world.read(it, key) for it in world.leaves}
    owners = ((full_key, owner_of(entry)) for full_key, entry in member.disk.entries.items())
    rows = [it for it, owner in owners if owner and (NAMES.get(owner[0]), owner[1]) == key]
    corrupt(member.disk, row := world.rng.choice(rows))
    lacking = [it for it in held if held[it] != values and row not in it.disk.entries]
    world.checks.may_differ = True
    world.restart(member)
    if world.rng.random() < 0.5:
        world.at(0.5, lambda: world.handle(member, AcknowledgeDamage(lambda _: None)))
    writers = [it for it in world.leaves if world.may(it, Level.WRITE, key)]
    for other in (it for it in world.leaves if it is not leaf and it in writers):
        serve_from(world, other, member, 10, is_compared=False)
    serve_from(world, leaf, member, 10, is_compared=False)
    require_passage(world, leaf, within_s=10)
    shown = {it: world.shown(it, key) for it in held}
    is_kept = all(shown[it] in (held[it], values) or (shown[it] is None and it in lacking) for it in held)
    require(is_kept, f"only copy: a leaf has dropped {key}")
    if writers:
        world.until(lambda: row not in member.disk.unreadable, 20, f"only copy: {key} stays damaged")
        require(world.read(member, key) == values, f"only copy: {key} is repaired with another version")
    else:
        world.put(member, key, seen=values)
        world.until(lambda: row not in member.disk.unreadable, 20, f"converges: {key} stays damaged")
    world.until(
        lambda: all(world.shown(it, key) is not None for it in lacking), 10, f"converges: {key} stays lost"
    )


def require_passage(
    world: World, leaf: Host, waiting: Key | None = None, within_s: float = PASSAGE_S
) -> None:
    """Require that a new write reaches the member, and that both ends tell that an earlier one still waits."""
    world.advance(0.01)
    member, key = world.uplinks[leaf].member, ("data", leaf.name.encode() + b"/9")
    value = world.put(leaf, key)

    def has_arrived() -> bool:
        _redial(world, leaf, member)
        return value in world.read(member, key)

    world.until(has_arrived, within_s, f"passes: {key} is held up")
    if waiting is not None:
        world.advance(0.1)
        named = [it[:2] for it in leaf.node.components.uplink.status().waiting_keys]
        is_told = waiting in named and not (world.is_settled(leaf) or world.is_uploaded(leaf, waiting))
        require(is_told, f"passes: {leaf.name} does not say that {waiting} waits")


def contents(world: World, host: Host) -> dict[Key, Values]:
    """Return what a node reads under the keys that do not expire soon."""
    listed = (it for keyspace in KEYSPACES for it in world.listing(host, keyspace).items())
    return {key: values for key, values in listed if not (key[1].endswith(b"w") or key[1].startswith(b"x/"))}


def change_cluster(world: World, backup: dict[Key, Values]) -> None:
    """Restore an ordinary backup into a new cluster, and enroll the leaves there."""
    before = {leaf: _state_before_a_move(world, leaf) for leaf in world.leaves}
    world.replace_cluster()
    world.history.clear()
    for leaf in world.leaves:
        world.forget_shown(leaf)
    for key, values in sorted(backup.items()):
        _restore_key(world, world.members[0], key, values)
    _move(world, before)


def change_user(world: World, leaf: Host) -> None:
    """Enroll a leaf as a new user of the same cluster."""
    for other in world.leaves:
        world.disconnect(other)
    world.advance(0.6)  # the members take no more from the abandoned links
    before = {leaf: _state_before_a_move(world, leaf)}
    for write in (it for it in world.writes if leaf in (it.host, *it.keepers)):
        write.is_excused |= not write.is_spread
        write.is_erased = True
    world.forget_shown(leaf)
    world.logins[leaf.name] = world.logins[leaf.name][0] + "n", NodeId(world.rng.randbytes(32))
    world.add_user(leaf.name, usual_grants(leaf.name))
    _move(world, before)


def _state_before_a_move(world: World, leaf: Host) -> dict[Key, Values]:
    """Return what a leaf reads, with no values for the keys whose deletes it has not uploaded."""
    world.until(lambda: not leaf.node.components.replica.has_staged, 1, "a commit does not end")
    unsent = (key for key in world.history if is_plain(key) and not world.is_uploaded(leaf, key))
    deleted = {key: Values() for key in unsent if key not in world.refused(leaf)}
    return deleted | contents(world, leaf)


def _restore_key(world: World, member: Host, key: Key, values: Values) -> None:
    if key[1].endswith(b"c"):
        for _ in range(int(min(values))):
            world.increment(member, key)
    elif key[1].endswith(b"s"):
        for name in sorted(values):
            world.add(member, key, name)
    elif not key[1].endswith(b"h"):
        world.put(member, key, value=min(values))


def _move(world: World, before: dict[Host, dict[Key, Values]]) -> None:
    world.until(world.are_members_equal, 40, "converges: the members differ")
    member = world.rng.choice(world.members)
    expected = contents(world, member)
    for leaf in before:
        world.restart(leaf)
        world.connect(leaf, member)
        world.advance(world.rng.uniform(0, 0.15))
        world.rng.choice((world.restart, world.disconnect))(leaf)
        serve_from(world, leaf, member)
    world.advance(0.3)
    require(contents(world, member) == expected, "moved: a leaf has uploaded an old write")
    for leaf, held in before.items():
        refused = world.refused(leaf)
        for key, values in held.items():
            if world.may(leaf, Level.WRITE, key) and values != expected.get(key, Values()):
                is_kept = key in refused and (
                    not is_plain(key) or refused[key].value in (values or {DELETED})
                )
                require(is_kept, f"moved: {leaf.name} has not kept {set(values)} under {key}")
