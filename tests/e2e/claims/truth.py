"""What a test knows about its cluster without asking it: the acknowledged writes, where they can be, and the faults.

Replication is asynchronous, so the place of a write is known only between two bounds. A claim is false if it omits a
write that a member certainly has, or relies on a write that a member cannot have.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

SHARDED = "big"
KEYSPACES = ("default", "plain", SHARDED)


@dataclass
class Batch:
    """Keys that were acknowledged together."""

    keyspace: str
    keys: frozenset[str]
    acceptors: set[str]
    """The members of which one has accepted each key. There are several if the write was forwarded."""
    possible: set[str]
    """The members that the keys can have reached."""
    certain: set[str] = field(default_factory=set)
    """The members on which the keys were seen. The batch is settled if there are any."""
    exceeds_small_disk: bool = False


@dataclass
class Truth:
    """The state of a cluster, by member name. `Testbed` records what it does, and a fault adds the rest."""

    members: set[str] = field(default_factory=set)
    replicas: set[str] = field(default_factory=set)
    """The members that should hold the sharded keyspace. Each holds all of its shards."""
    former: list[str] = field(default_factory=list)
    """The names of members that have lost their identity, and have not been forgotten."""
    batches: list[Batch] = field(default_factory=list)
    down: set[str] = field(default_factory=set)
    left: set[str] = field(default_factory=set)
    """The members that were stopped cleanly, and may not have told the others since that they are back."""
    cuts: set[frozenset[str]] = field(default_factory=set)
    hub: str = ""
    """The only member that the others can dial, if they are behind NAT."""
    outsider: str = ""
    """The only member outside a site behind NAT, if the members of that site need no hub to reach each other."""
    full: set[str] = field(default_factory=set)
    filling: set[str] = field(default_factory=set)
    """The members that cannot yet have a complete copy of everything that they should hold."""
    copied: set[str] = field(default_factory=set)
    """The members that started from a copy, and cannot yet have compared all of it."""
    damaged: set[str] = field(default_factory=set)
    restarted: set[str] = field(default_factory=set)
    """The members that have started since the last write, and so get no grace period to receive it."""

    @property
    def running(self) -> set[str]:
        return self.members - self.down

    @property
    def expected(self) -> set[str]:
        """The members that the cluster relies on. One that has left counts only while it should hold shards."""
        return self.members - (self.left - self.replicas)

    @property
    def impaired(self) -> set[str]:
        """The running members that are certainly not current."""
        return (self.full | self.filling | self.copied | self.damaged) & self.expected - self.down

    @property
    def are_replicas_cut(self) -> bool:
        return any(it <= self.replicas for it in self.cuts)

    def reached_by(self, name: str) -> set[str]:
        """Return `name` and the running members to which it can have a link."""
        return {it for it in self.running if frozenset((name, it)) not in self.cuts}

    def stores(self, keyspace: str) -> set[str]:
        return self.replicas if keyspace == SHARDED else self.members

    def keys(self, keyspace: str) -> set[str]:
        return _keys(self.batches, keyspace)

    def never_absent(self, name: str, keyspace: str) -> set[str]:
        """Return the keys that not even a stale read through `name` may miss.

        These are the settled keys, except those that are newer than a copy which may have to answer.
        """
        servers = (
            {name} if name in self.stores(keyspace) | self.copied else self.reached_by(name) & self.replicas
        )
        copies = servers if servers <= self.copied else set()
        return _keys((it for it in self.batches if it.certain and copies <= it.certain), keyspace)

    def held_by(self, names: set[str], keyspace: str) -> set[str]:
        """Return the keys that are certainly on at least one of these members."""
        return _keys((it for it in self.batches if it.certain & names or it.acceptors <= names), keyspace)

    def only_on(self, name: str) -> set[str]:
        """Return the keyspaces with acknowledged writes that no member but `name` can have."""
        return {it.keyspace for it in self.batches if it.possible == {name}}

    def undelivered(self) -> set[str]:
        """Return the keyspaces with acknowledged writes that cannot have reached all members that store them."""
        return {it.keyspace for it in self.batches if self.stores(it.keyspace) & self.expected - it.possible}

    def spread(self) -> None:
        """Record how far the writes can travel over the present links. Only replicas pass on those of a shard."""
        self.left = {it for it in self.left if it in self.down or self.reached_by(it) == {it}}
        for batch in self.batches:
            able = self.stores(batch.keyspace) - (self.full if batch.exceeds_small_disk else set())
            for _ in self.members:
                sources = batch.possible & self.running
                batch.possible |= {it for source in sources for it in self.reached_by(source) & able}

    def roll_back(self, name: str, kept_batches: int) -> None:
        """Record that a member has lost all but the first batches. Those that no other member had are gone."""
        for batch in self.batches[kept_batches:]:
            batch.certain.discard(name)
            batch.possible.discard(name)
            batch.acceptors = set(batch.possible)
        self.batches = [it for it in self.batches if it.possible]


def _keys(batches: Iterable[Batch], keyspace: str) -> set[str]:
    return {key for batch in batches if batch.keyspace == keyspace for key in batch.keys}
