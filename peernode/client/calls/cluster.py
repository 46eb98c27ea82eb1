"""Client methods for cluster administration: members, node status and keyspaces."""

from collections.abc import Iterable, Mapping
from operator import itemgetter
from typing import cast

from ...responses import (
    Health,
    Info,
    KeyLocation,
    Keyspace,
    Member,
    Primary,
    RosterMember,
    Status,
    SyncStatus,
)
from . import requests
from .decorator import ClientCall
from .requests import RpcRequest, no_result, server_timeout_ms


class ClusterCalls:
    """The cluster administration methods that `Client` and `AsyncClient` inherit."""

    timeout_s: float

    @ClientCall
    def members(self) -> RpcRequest[list[Member]]:
        """Return all known members, this node first: `name`, `id`, `address`, `state`, `why` and so on.

        `state` is `alive`, `stalled`, `suspect`, `dead` or `left`.
        """
        return requests.members()

    @ClientCall
    def roster(self) -> RpcRequest[list[RosterMember]]:
        """Return all members that are present or expected back, this node first, with `last_seen_ms` and `away_ms`.

        Unlike `members`, the roster keeps an absent member until the member leaves, or is forgotten, revoked or
        replaced.
        """
        return RpcRequest("members.roster", {})

    @ClientCall
    def tags(self) -> RpcRequest[dict[str, str]]:
        """Return the tags of this node, which all members see."""
        return RpcRequest("node.tags", {}, itemgetter("tags"))

    @ClientCall
    def set_tags(
        self, tags: Mapping[str, str] | None = None, *, remove: Iterable[str] | None = None
    ) -> RpcRequest[dict[str, str]]:
        """Set `tags` on this node, delete the tags in `remove`, and return the resulting tags.

        Tags persist across restarts.
        """
        names = [remove] if isinstance(remove, str) else None if remove is None else list(remove)
        new_tags = None if tags is None else dict(tags)
        return RpcRequest("node.tags", {"set": new_tags, "remove": names}, itemgetter("tags"))

    @ClientCall
    def status(self) -> RpcRequest[Status]:
        """Return the state of this node, as in `peernode status --json`."""
        return RpcRequest("node.status", {})

    @ClientCall
    def health(self) -> RpcRequest[Health]:
        """Return whether writes work and all members are healthy (`healthy`), with the `reasons` if not."""
        return RpcRequest("node.health", {})

    @ClientCall
    def sync_status(self) -> RpcRequest[SyncStatus]:
        """Return whether all nodes hold the same writes (`in_sync`), and how each of the `peers` differs.

        For each peer, `behind` counts the writes that this node lacks, and `ahead` the writes that the peer lacks.
        `bytes_done` and `bytes_remaining` show the progress of blobs and snapshots, on this node and on each peer.
        """
        return RpcRequest("sync.status", {})

    @ClientCall
    def skip_first_sync(self) -> RpcRequest[None]:
        """Let a node that lost its store skip its initial sync, when no member is left to sync from."""
        return RpcRequest("sync.skip", {}, no_result)

    @ClientCall
    def info(self) -> RpcRequest[Info]:
        """Return the daemon's `version`, its range of `protocol` versions, and the `methods` of its socket."""
        return requests.info()

    @ClientCall
    def create_keyspace(
        self,
        name: str,
        policy: str | None = None,
        *,
        voters: Iterable[str] | None = None,
        shards: int | None = None,
        replicas: int | None = None,
        on: str | Iterable[str] | Mapping[str, str] | None = None,
        force: bool = False,
    ) -> RpcRequest[Keyspace]:
        """Create a keyspace and return its description.

        `policy` is "lww" (last write wins, the default), "fww", "manual", "coordinated" or "primary". `voters` are
        the names or ids of the 1, 3, 5 or 7 members that vote on commits in a coordinated keyspace; if None, they
        are chosen automatically. In the result, `created` is False if the keyspace already existed.

        Any of `shards` (default 1), `replicas` (default 3) and `on` makes the keyspace sharded. `on` restricts it
        to the members that match all given tag rules, such as "zone=eu", or "zone=a,b" for either value. The call
        then fails with `unavailable` while a member does not answer, unless `force` is set.
        """
        voter_list = None if voters is None else list(voters)
        rules = on if on is None or isinstance(on, str) else dict(on) if isinstance(on, Mapping) else list(on)
        params = {"name": name, "policy": policy, "voters": voter_list, "force": force or None}
        return RpcRequest(
            "keyspace.create", {**params, "shards": shards, "replicas": replicas, "on": rules}, without_token
        )

    @ClientCall
    def locate(self, name: str, key: str | bytes) -> RpcRequest[KeyLocation]:
        """Return the hash `slot`, the `shard`, the `primary` and the replicas of a key in a sharded keyspace."""
        return RpcRequest("keyspace.locate", {"name": name, "key": key})

    @ClientCall
    def rebalance(self, name: str, *, force: bool = False) -> RpcRequest[Keyspace]:
        """Spread a sharded keyspace over all eligible members now. The replicas move after the call returns.

        Use `force` only if all replicas of a shard are permanently lost: the shard restarts without their keys.
        """
        return RpcRequest("keyspace.rebalance", {"name": name, "force": force or None})

    @ClientCall
    def keyspaces(self) -> RpcRequest[list[Keyspace]]:
        """Return all keyspaces that were created or hold keys, as in `peernode keyspace ls --json`.

        The list omits `default`, which always exists. A name appears twice if two nodes created it with different
        definitions. Such a name is unusable until `keep_keyspace` selects one definition.
        """
        return RpcRequest("keyspace.list", {})

    @ClientCall
    def keyspace(self, name: str) -> RpcRequest[Keyspace]:
        """Return the description of one keyspace: its `id`, `policy`, `voters` and so on.

        A keyspace that was never explicitly created has the policy "lww". Raises `Conflict` if two nodes created
        the keyspace with different definitions.
        """
        return RpcRequest("keyspace.show", {"name": name}, without_token)

    @ClientCall
    def set_voters(self, name: str, voters: Iterable[str], *, force: bool = False) -> RpcRequest[Keyspace]:
        """Replace the voters of a coordinated keyspace with `voters`, given as member names or ids.

        Returns the keyspace once a majority of the new voters has caught up. Use `force` only if a majority of the
        old voters is permanently lost; writes held only by those voters are lost too.
        """
        # The daemon may wait twice: for the previous voters, and for the new ones.
        wait_ms = max(1, round(self.timeout_s * 400))
        params = {"name": name, "voters": list(voters), "force": force or None, "timeout_ms": wait_ms}
        return RpcRequest("keyspace.voters", params)

    @ClientCall
    def primary(self, name: str, node: str | None = None) -> RpcRequest[Primary]:
        """Return the primary (single writer) of a keyspace. If `node` is given, first move the role there.

        Writes during the handover wait briefly and then go to the new primary.
        """
        return RpcRequest(
            "keyspace.primary", {"name": name, "node": node, "timeout_ms": server_timeout_ms(self.timeout_s)}
        )

    @ClientCall
    def keep_keyspace(self, name: str, keyspace_id: str) -> RpcRequest[Keyspace]:
        """Resolve a keyspace name conflict by keeping the keyspace with `keyspace_id`.

        `get` and `scan` can still read the other keyspaces of that name by their ids.
        """
        return RpcRequest("keyspace.keep", {"name": name, "id": keyspace_id})

    @ClientCall
    def vouch(self) -> RpcRequest[None]:
        """Confirm that this node's data directory was only moved and is current, so the node votes again."""
        return RpcRequest("keyspace.vouch", {}, no_result)

    @ClientCall
    def drop_keyspace(self, name: str, keyspace_id: str) -> RpcRequest[None]:
        """Drop the keyspace with this name and id. Its keys become unreachable until it is created again."""
        return RpcRequest("keyspace.drop", {"name": name, "id": keyspace_id}, no_result)


def without_token(response: Keyspace) -> Keyspace:
    """Remove the session token from a keyspace description, so that results of calls compare equal."""
    cast("dict[str, object]", response).pop("token", None)
    return response
