"""The part of the blocking client that is about the cluster: its members, this node, and the keyspaces."""

from collections.abc import Iterable, Mapping

from . import methods
from .answers import Health, Info, Keyspace, Member, Primary, Status, SyncStatus
from .heard import HeardMembers
from .methods import Bytes, Request, T
from .notices import Notices
from .presence import Presence
from .wires import Wires


class Calls:
    """What all parts of `Client` stand on."""

    _wires: Wires

    def _result_of(self, request: Request[T]) -> T:
        return self._wires.for_calls().result_of(request)


class ClusterCalls(Calls):
    """Methods of `Client`."""

    def members(self) -> list[Member]:
        """Return all known members, this node first: `name`, `id`, `address`, `state`, `why` and so on.

        `state` is `alive`, `stalled`, `suspect`, `dead` or `left`.
        """
        return self._result_of(methods.members())

    def register(
        self, key: Bytes, value: Bytes = b"", *, keyspace: str | None = None, silence: float | None = None
    ) -> Presence:
        """Write a key that lives as long as this program, or until the result is closed or its `with` block ends.

        It is gone on all nodes when the program crashes, and while its node is dead. When the daemon was restarted it
        is written again. `silence` is as for `put`.
        """
        self._wires.check()
        return Presence(lambda: self._wires.path, self._wires.timeout_s, key, value, keyspace, silence)

    def members_subscribe(self) -> Notices:
        """Subscribe to changes of the member list; iterate over the result.

        A notice `members.changed` comes for each member that is new or has changed its `state`: with `name`, `id`,
        `address`, `run`, `state`, `why`, and `at_ms`, the time of the change. After a notice `lagged` some were lost:
        call `members` again.
        """
        heard = HeardMembers()
        return Notices(self._wires.subscribe(heard), heard)

    def tags(self) -> dict[str, str]:
        """Return the tags of this node, which all members see."""
        return self._result_of(methods.tags())

    def set_tags(
        self, tags: Mapping[str, str] | None = None, *, remove: Iterable[str] | None = None
    ) -> dict[str, str]:
        """Set tags of this node and `remove` others; returns all that it has then. They outlast restarts."""
        return self._result_of(methods.tags(tags, remove))

    def status(self) -> Status:
        """Return the state of this node, as in `peernode status --json`."""
        return self._result_of(methods.status())

    def health(self) -> Health:
        """Return whether writes work and every member is well (`healthy`); if not, `reasons` says why."""
        return self._result_of(methods.health())

    def sync_status(self) -> SyncStatus:
        """Return whether all nodes hold the same writes (`in_sync`), and how each of the `peers` differs.

        `behind` counts its writes that are missing here, `ahead` those of this node that are missing there.
        """
        return self._result_of(methods.sync_status())

    def skip_first_sync(self) -> None:
        """Let a node that has lost its store go on, though no other member is left to tell what there was."""
        self._result_of(methods.skip_first_sync())

    def info(self) -> Info:
        """Return the daemon's `version`, its range of `protocol` versions, and the `methods` of its socket."""
        return self._result_of(methods.info())


class KeyspaceCalls(Calls):
    """Methods of `Client`."""

    def create_keyspace(
        self, name: str, policy: str | None = None, *, voters: Iterable[str] | None = None
    ) -> Keyspace:
        """Create a keyspace with the policy "lww" (last write wins, the default), "coordinated" or "primary".

        `voters` are the names or ids of the 1, 3, 5 or 7 members that decide in a coordinated one; None: some are
        picked. Returns the keyspace as `keyspace` does; `created` in it is False when it existed already.
        """
        return self._result_of(methods.create_keyspace(name, policy, voters))

    def keyspaces(self) -> list[Keyspace]:
        """Return all keyspaces that were created or hold keys, as in `peernode keyspace ls --json`.

        Two with one name were created differently on two nodes; the name is refused until `keep_keyspace` has chosen.
        """
        return self._result_of(methods.keyspaces())

    def keyspace(self, name: str) -> Keyspace:
        """Return one keyspace: its `id`, `policy`, `voters` and so on. One that nobody created has the policy "lww".

        Raises Conflict when it was created differently on two nodes.
        """
        return self._result_of(methods.keyspace(name))

    def set_voters(self, name: str, voters: Iterable[str], *, force: bool = False) -> Keyspace:
        """Replace the voters of a coordinated keyspace by these members, given by name or id.

        It returns the keyspace when a majority of the new voters has caught up. `force` is for when a majority of the
        old ones is lost for good: writes that only the lost ones had are lost, too.
        """
        return self._result_of(methods.set_voters(self._wires.timeout_s, name, voters, force))

    def primary(self, name: str, node: str | None = None) -> Primary:
        """Show which node takes the writes of a keyspace with a primary; with `node` hand it over to that member.

        Writes go on meanwhile: they wait for a moment, and then go to the new one.
        """
        return self._result_of(methods.primary(self._wires.timeout_s, name, node))

    def keep_keyspace(self, name: str, keyspace_id: str) -> Keyspace:
        """Of several keyspaces with this name keep this one; `get` and `scan` still read the others by their ids."""
        return self._result_of(methods.keep_keyspace(name, keyspace_id))

    def vouch(self) -> None:
        """Say that this node's folder was only moved, and is the latest that there is: then it votes again."""
        self._result_of(methods.vouch())

    def drop_keyspace(self, name: str, keyspace_id: str) -> None:
        """Drop the keyspace with this name and id. Its keys become unreachable until it is created again."""
        self._result_of(methods.drop_keyspace(name, keyspace_id))
