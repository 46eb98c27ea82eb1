"""Completes SCAN, KEYS, DBSIZE, FLUSHALL and PUBSUB NUMSUB for cluster clients whose slot map is out of date.

A client sends these commands to each master that it knows. They have no key, so no MOVED tells it of a master that
has returned or joined since it read the slots. Each member therefore remembers the last map that it gave to each
client, and before such a command, all masters are asked what they have seen of the client. One master that the
client knows then also answers for the members that it does not know.

The protocol does not identify a client across connections, so all processes with the same host and library count as
one. If the connections suggest that only some of them know a master, the command is refused once on each connection.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.types import NodeId

from ....api.api import Api, FeatureState
from ..commands.pubsub import encode_counts
from ..resp.encoder import CommandError
from ..session import RedisSession
from .forwarder import ShardClient, routing_error
from .messages import ClientId, ClientReport, SlotRead
from .topology import shards_by_primary

CLIENTS_MAX = 4096
"""The number of clients whose last slot map a member remembers. Any other is assumed to know all masters."""
LIBRARY_BYTES_MAX = 64
FORGETFUL_LIBRARY = b"ioredis"
"""This library removes a master from its list when the connection closes, as it does at a restart."""

MASTERS_CHANGED = (
    "CLUSTERDOWN nothing was done: a master has joined or returned since this connection was opened, and the client "
    "may not know it; read the slots again or reconnect, and repeat the command"
)


def client_id(session: RedisSession) -> ClientId:
    return ClientId(session.address.rpartition(":")[0], session.library[b"lib-name"][:LIBRARY_BYTES_MAX])


def count_connections(sessions: Mapping[int, RedisSession], client: ClientId) -> int:
    return sum(
        session.is_cluster and not session.subscriptions and client_id(session) == client
        for session in sessions.values()
    )


class GivenMap(NamedTuple):
    """The masters that this member has listed for a client, and when."""

    masters: list[NodeId]
    at_s: float


class GivenMaps:
    """The last slot map that this member has given to each client."""

    def __init__(self, _: Api) -> None:
        self._maps: OrderedDict[ClientId, GivenMap] = OrderedDict()

    def record(self, session: RedisSession, masters: Iterable[NodeId]) -> None:
        self._maps.pop(client := client_id(session), None)
        self._maps[client] = GivenMap(list(masters), trio.current_time())
        if len(self._maps) > CLIENTS_MAX:
            self._maps.popitem(last=False)

    def last_read(self, client: ClientId) -> SlotRead | None:
        given = self._maps.get(client)
        return given and SlotRead(given.masters, trio.current_time() - given.at_s)


GIVEN_MAPS = FeatureState(GivenMaps)


class Survey(NamedTuple):
    """The reports on a client, its latest map, the members that it does not know, and who answers for them."""

    reports: dict[NodeId, ClientReport]
    read: SlotRead
    unknown: set[NodeId]
    stand_in: NodeId | None

    def stood_in_for(self, node: NodeId) -> set[NodeId]:
        return self.unknown if node == self.stand_in else set()


class ClientMap:
    """Decides for which members one connection to the cluster port answers."""

    def __init__(self, client: ShardClient) -> None:
        self._client, self._session = client, client.session
        self._map = self._session.context.api.node.shards.map
        self._warned_at_s = self._session.connected_at_s

    async def shards(self, keyspace: KeyspaceDefinition, *, may_overlap: bool) -> list[ShardId]:
        """Return this member's shards, and those for which it stands in. Raises `CommandError` if that is in doubt.

        With `may_overlap`, it does no harm if another member covers a shard too, so every doubtful one is included.
        """
        shards = shards_by_primary(self._map, keyspace)
        survey = await self._survey(keyspace, shards)
        if survey is None:
            others = set[NodeId]()
        elif may_overlap:
            age_s = trio.current_time() - self._session.connected_at_s
            others = survey.unknown | {
                node for node, report in survey.reports.items() if report.master_for_s < age_s
            }
        else:
            self._check_doubts(survey)
            others = survey.stood_in_for(self._map.me)
        return sorted((keyspace.id, index) for node in {self._map.me, *others} for index in shards[node])

    async def count_subscribers(self, keyspace: KeyspaceDefinition, kind: str, names: list[bytes]) -> bytes:
        """Reply to PUBSUB NUMSUB with the subscribers of this member, and of those for which it stands in."""
        survey = await self._survey(keyspace, shards_by_primary(self._map, keyspace))
        return encode_counts(self._session, kind, names, survey.stood_in_for(self._map.me) if survey else ())

    async def _survey(self, keyspace: KeyspaceDefinition, shards: dict[NodeId, list[int]]) -> Survey | None:
        """Find out which members the client knows. Return None if no master has given it a slot map."""
        reports = await self._ask(
            {node: (keyspace.id, numbers[0]) for node, numbers in shards.items() if numbers}
        )
        if not (reads := [report.last_read for report in reports.values() if report.last_read is not None]):
            return None
        read = min(reads, key=lambda read: read.age_s)
        unknown = {node for node, numbers in shards.items() if not numbers and node not in read.masters}
        unknown |= {node for node, report in reports.items() if not self._knows(node, report, read)}
        known = reports.keys() - unknown or (shards.keys() & read.masters) - unknown
        return Survey(reports, read, unknown, min(known, default=None))

    async def _ask(self, masters: dict[NodeId, ShardId]) -> dict[NodeId, ClientReport]:
        """Return the report of each master, which is reached through one of its shards."""
        if not masters:
            return {}
        params = dict.fromkeys(masters.values(), client_id(self._session))
        results = await self._client.forwarder.call_each("redis.client", params, ClientReport)
        for result in results.values():
            if isinstance(result, RequestError):
                raise CommandError(routing_error(result))
        return {
            node: client_report
            for node, shard in masters.items()
            if isinstance(client_report := results[shard], ClientReport)
        }

    def _knows(self, node: NodeId, report: ClientReport, read: SlotRead) -> bool:
        is_forgetful = client_id(self._session).library.startswith(FORGETFUL_LIBRARY)
        is_forgotten = is_forgetful and report.running_for_s < read.age_s
        return report.connections > 0 or (node in read.masters and not is_forgotten)

    def _check_doubts(self, survey: Survey) -> None:
        """Raise CLUSTERDOWN if the evidence that the client knows a new master may stem from another process."""
        now_s, connections = (
            trio.current_time(),
            count_connections(self._session.sessions, client_id(self._session)),
        )
        for report in (report for node, report in survey.reports.items() if node not in survey.unknown):
            is_new = report.master_for_s < now_s - self._warned_at_s
            has_been_learned = report.connections > 0 or survey.read.age_s < report.master_for_s
            if is_new and has_been_learned and report.connections < connections:
                self._warned_at_s = now_s
                raise CommandError(MASTERS_CHANGED)
