"""Creates keyspaces on a node with given members."""

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, DropKeyspace, Put
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.kv.writes import REPLICATION_TIMEOUT_S
from peernode.protocol.outcomes import KeyspaceCreated

from ..fixtures.node import Peer, Rig, outcomes

B, C, D, E = (Peer(name) for name in "bcde")


def rig_with(*peers: Peer, **config: object) -> Rig:
    """Return a new, writable node that is linked to `peers`."""
    rig = Rig(**config).start(*(["seed:1"] if peers else []))
    for peer in peers:
        rig.join(peer)
        rig.sample_clock(peer)
    if peers:
        rig.finish_first_sync(peers[0])
    return rig


def create(
    rig: Rig, name: str = "bank", policy: str = COORDINATED, *voters: str
) -> KeyspaceCreated | RequestError:
    """Create a keyspace, commit, and return the response."""
    return execute(rig, CreateKeyspace("create", name, policy, voters))


def execute(rig: Rig, request: CreateKeyspace | DropKeyspace | Put) -> object:
    """Handle and commit `request`, and return its response.

    If linked peers do not acknowledge a new definition, this waits for the replication timeout.
    """
    result = outcomes([*rig.handle(request), *rig.commit()])
    (outcome,) = result or outcomes(rig.wait(REPLICATION_TIMEOUT_S))
    return outcome


def new_definition(outcome: object) -> KeyspaceDefinition:
    assert isinstance(outcome, KeyspaceCreated), outcome
    assert outcome.is_new
    return outcome.definition
