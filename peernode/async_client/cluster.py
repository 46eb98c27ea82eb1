"""The part of the client for tasks that is about the cluster: its members, this node, and the keyspaces."""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import anyio

from ..client import methods
from ..client.answers import Health, Info, Keyspace, Member, Primary, Status, SyncStatus
from ..client.heard import HeardMembers
from ..client.methods import Bytes
from ..client.presence import Presence
from .connection import Connection
from .subscription import AsyncNotices, open_notices


class AsyncClusterCalls:
    """Methods of `AsyncClient`."""

    _wire: Connection

    async def members(self) -> list[Member]:
        """Return all known members, this node first."""
        return await self._wire.result_of(methods.members())

    @asynccontextmanager
    async def register(
        self, key: Bytes, value: Bytes = b"", *, keyspace: str | None = None, silence: float | None = None
    ) -> AsyncIterator[Presence]:
        """Have a key in the store for the length of an `async with` block: see `Client.register`."""
        wire = self._wire
        wire.check()
        how = wire.timeout_s, key, value, keyspace, silence
        presence = await anyio.to_thread.run_sync(lambda: Presence(lambda: wire.path, *how))
        try:
            yield presence
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.to_thread.run_sync(presence.close)

    def members_subscribe(self) -> AbstractAsyncContextManager[AsyncNotices]:
        """Subscribe to changes of the member list for the length of an `async with` block: see
        `Client.members_subscribe`."""
        return open_notices(self._wire, HeardMembers())

    async def tags(self) -> dict[str, str]:
        """Return the tags of this node."""
        return await self._wire.result_of(methods.tags())

    async def set_tags(
        self, tags: Mapping[str, str] | None = None, *, remove: Iterable[str] | None = None
    ) -> dict[str, str]:
        """Set and remove tags of this node: see `Client.set_tags`."""
        return await self._wire.result_of(methods.tags(tags, remove))

    async def status(self) -> Status:
        """Return the state of this node."""
        return await self._wire.result_of(methods.status())

    async def health(self) -> Health:
        """Return whether writes work and every member is well (`healthy`); if not, `reasons` says why."""
        return await self._wire.result_of(methods.health())

    async def sync_status(self) -> SyncStatus:
        """Return whether all nodes hold the same writes (`in_sync`), and how each of the `peers` differs."""
        return await self._wire.result_of(methods.sync_status())

    async def skip_first_sync(self) -> None:
        """Go on without the first sync: see `Client.skip_first_sync`."""
        await self._wire.result_of(methods.skip_first_sync())

    async def info(self) -> Info:
        """Return the daemon's `version`, its range of `protocol` versions, and the `methods` of its socket."""
        return await self._wire.result_of(methods.info())


class AsyncKeyspaceCalls:
    """Methods of `AsyncClient`."""

    _wire: Connection

    async def create_keyspace(
        self, name: str, policy: str | None = None, *, voters: Iterable[str] | None = None
    ) -> Keyspace:
        """Create a keyspace with the policy "lww" (last write wins, the default), "coordinated" or "primary".

        `voters` are the names or ids of the 1, 3, 5 or 7 members that decide in a coordinated one; None: some are
        picked. `created` in the answer is False when the keyspace existed already.
        """
        return await self._wire.result_of(methods.create_keyspace(name, policy, voters))

    async def keyspaces(self) -> list[Keyspace]:
        """Return all keyspaces that were created or hold keys, but for the default one."""
        return await self._wire.result_of(methods.keyspaces())

    async def keyspace(self, name: str) -> Keyspace:
        """Return one keyspace. Raises Conflict when it was created differently on two nodes."""
        return await self._wire.result_of(methods.keyspace(name))

    async def set_voters(self, name: str, voters: Iterable[str], *, force: bool = False) -> Keyspace:
        """Replace the voters of a coordinated keyspace by these members: see `Client.set_voters`."""
        return await self._wire.result_of(methods.set_voters(self._wire.timeout_s, name, voters, force))

    async def primary(self, name: str, node: str | None = None) -> Primary:
        """Show which node takes the writes of a keyspace, or hand it over: see `Client.primary`."""
        return await self._wire.result_of(methods.primary(self._wire.timeout_s, name, node))

    async def keep_keyspace(self, name: str, keyspace_id: str) -> Keyspace:
        """Of several keyspaces with this name keep the one with this id: see `Client.keep_keyspace`."""
        return await self._wire.result_of(methods.keep_keyspace(name, keyspace_id))

    async def vouch(self) -> None:
        """Say that this node's folder was only moved, and is the latest that there is: then it votes again."""
        await self._wire.result_of(methods.vouch())

    async def drop_keyspace(self, name: str, keyspace_id: str) -> None:
        """Drop the keyspace with this name and id. Its keys become unreachable until it is created again."""
        await self._wire.result_of(methods.drop_keyspace(name, keyspace_id))
