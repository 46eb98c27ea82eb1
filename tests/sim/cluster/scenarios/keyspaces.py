"""Scenarios for keyspace definitions: a node loses its store, or both sides of a partition create a keyspace.

They raise a `Violation` in these cases:

- K1: a node treats a keyspace with voters as an ordinary keyspace
- K2: an operator would have to choose between definitions of a keyspace that peernode creates automatically
- K3: a node does not learn which keyspaces exist
"""

from peernode.protocol.inputs import CreateKeyspace, Put
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE, KeyspaceDefinition, define
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.outcomes import KeyspaceCreated

from ..checks import require
from ..fakes import Disk
from ..hosts import Host
from ..simulation import Swarm
from .membership import Scenario, partition, start_cluster

BANK = "bank"
SYNCED_S = 2.0
"""The time after startup by which every node has synced with every other node."""
LEARNED_S = 8.0
"""The time allowed for a first sync, or for the grace period before losing keyspace definitions are dropped."""


def store_lost(swarm: Swarm) -> None:
    """A random node, possibly the cluster's creator, loses its store and restarts in isolation.

    It must not accept a write to a coordinated keyspace that bypasses the keyspace's voters.
    """
    start_cluster(swarm)
    victim, witness, *_ = swarm.rng.sample(list(swarm.hosts.values()), len(swarm.hosts))
    definition = create(swarm, witness, BANK)
    swarm.until(
        lambda: all(is_known(host, definition) for host in swarm.hosts.values()), LEARNED_S, "K3: not known"
    )
    swarm.crash(victim)
    victim.disk = Disk()
    swarm.checks.restored(victim)
    partition(swarm, [victim.name], [name for name in swarm.hosts if name != victim.name])
    for _ in range(2):
        swarm.boot(victim)
        write_until_known(swarm, victim, definition, 3.0)
        swarm.crash(victim)
    swarm.boot(victim)
    swarm.unblock(*swarm.blocked)
    write_until_known(swarm, victim, definition, LEARNED_S)
    require(is_known(victim, definition), "K3: the victim does not know the keyspace again")


def created_during_partition(swarm: Swarm) -> None:
    """Each side of a partition creates the locks keyspace with its own voter. All nodes keep only the earlier one."""
    names = start_cluster(swarm)
    swarm.advance(SYNCED_S)
    one, other = names[: len(names) // 2], names[len(names) // 2 :]
    partition(swarm, one, other)
    creators = [swarm.hosts[swarm.rng.choice(side)] for side in (one, other)]
    swarm.rng.shuffle(creators)
    first, _ = [create(swarm, creator, LOCKS_KEYSPACE, creator.name) for creator in creators]
    swarm.advance(swarm.rng.uniform(0, 2))
    swarm.unblock(*swarm.blocked)
    swarm.until(
        lambda: all(keyspaces_of(host).by_name(LOCKS_KEYSPACE) == [first] for host in swarm.hosts.values()),
        LEARNED_S,
        "K2: the nodes do not agree on the earlier lock keyspace",
    )


def create(swarm: Swarm, host: Host, name: str, *voters: str) -> KeyspaceDefinition:
    """Create a coordinated keyspace. Retry on errors, because a node may not be eligible as a voter yet."""
    responses: list[object] = []

    def is_created() -> bool:
        if not responses or not isinstance(responses[-1], KeyspaceCreated):
            swarm.handle(host, CreateKeyspace(responses.append, name, COORDINATED, voters))
        return bool(responses) and isinstance(responses[-1], KeyspaceCreated)

    swarm.until(is_created, LEARNED_S, f"K3: {name} cannot be created")
    assert isinstance(responses[-1], KeyspaceCreated)
    return responses[-1].definition


def write_until_known(swarm: Swarm, host: Host, keyspace: KeyspaceDefinition, within_s: float) -> None:
    """Write to `keyspace` repeatedly, until `host` knows its definition or `within_s` has passed.

    No write may end up in an ordinary keyspace of the same name, where readers would not find it (K1).
    """
    until_s = swarm.now + within_s
    while swarm.now < until_s and not is_known(host, keyspace):
        swarm.handle(host, Put(lambda _: None, keyspace.name, b"k", b"v"))
        swarm.advance(0.1)
        stray = host.disk.get(define(keyspace.name).id, b"k")
        require(stray is None, f"K1: {host.name} takes {keyspace.name} for a keyspace without voters")


def keyspaces_of(host: Host) -> Keyspaces:
    assert host.node is not None
    return host.node.components.keyspaces


def is_known(host: Host, definition: KeyspaceDefinition) -> bool:
    return keyspaces_of(host).by_id(definition.id) is not None


KEYSPACE_SCENARIOS: dict[Scenario, tuple[int, ...]] = {
    store_lost: (2, 3, 4, 5),
    created_during_partition: (2, 3, 4, 5),
}
"""The keyspace scenarios, each with the cluster sizes that it applies to."""
