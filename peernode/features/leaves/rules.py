"""Decides which requests a leaf serves, from the permissions that the frontends declare for access control.

These rules bind every client of a leaf, in addition to its own login. They only keep the leaf's answers true, and
its writes uploadable: the members enforce the grants themselves.
"""

import re
from collections.abc import Iterable

from msgspec.structs import replace

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.bridge_values import bridge_objection
from peernode.protocol.features.leaves.link import LeafRange
from peernode.protocol.features.leaves.ranges import SERVICES_PREFIX, is_local_keyspace
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import KEY_BYTES_MAX

from ...api.access.needs import grant_command, suggested_grant
from ...api.api import Api, FeatureState
from ...api.data.kv import KvMput, KvPut
from ...text.grants import grant_warning

LISTINGS = frozenset(
    (
        *("kv.scan", "kv.watch", "kv.conflicts", "sync.keys", "keyspace.show"),
        *("blob.state", "blob.list", "blob.get", "blob.pin"),
        *("scan", "keys", "dbsize", "randomkey", "cluster|countkeysinslot", "cluster|getkeysinslot"),
    )
)
"""The methods and Redis commands that list keys or read blobs, which a leaf allows beyond its granted prefixes.

They may ask for more than the leaf holds, and return only what it has. That is safe for blobs, because a member sends
a leaf only the blobs that the leaf's keys refer to.
"""
NOTIFICATIONS = frozenset(
    (
        *("subscribe", "psubscribe", "client|tracking", "config|set"),
        *("pubsub|channels", "pubsub|numsub"),
    )
)
"""The Redis commands that need access to keys only in order to report changes.

A leaf does not restrict them, because they say nothing about which keys exist.
"""

NOT_OPENED = RequestError(
    "unavailable",
    "this leaf has not yet learned its grants from a member",
    "see: peernode health",
    retryable=True,
)
NO_MEMBERS = RequestError(
    "not_allowed",
    "this node is a leaf, which cannot admit or join other nodes",
    "run `peernode invite` on a member; for a client of this leaf, run: peernode invite --client",
)
NO_ACKS = RequestError(
    "not_allowed",
    "nothing was done: this node is a leaf, which cannot wait for acknowledgements",
    "omit --acks; to see whether a member has a key, run: peernode sync status --keys KEY",
)
NO_EPHEMERAL_KEYS = RequestError(
    "not_allowed",
    "a leaf cannot upload a key that ends with a node or a connection",
    "give the key a TTL, or write it to a keyspace whose name begins with local/",
)
NO_KEYSPACE_CHANGES = RequestError(
    "not_allowed",
    "a leaf can create or change only the keyspaces whose names begin with local/",
    "create or change the keyspace on a member, with: peernode keyspace",
)
NOT_UPLOADED = RequestError(
    "not_allowed",
    "this leaf has writes that no member is known to hold",
    "wait until `peernode ok-to-stop` succeeds, or pass --force",
)


class LeafRules:
    """Refuses the requests that lie outside a leaf's grants, or that only a member can serve."""

    def __init__(self, api: Api) -> None:
        assert api.node.uplink is not None
        self._uplink = api.node.uplink

    def check_call(
        self, method: str, params: object, needs: Iterable[Permission] | None
    ) -> RequestError | None:
        """Return the refusal of an RPC request, or None if the leaf serves it."""
        if method == "cluster.join" or (method == "ticket.create" and not _is_for_client(params)):
            return NO_MEMBERS
        if method.startswith("kv.") and getattr(params, "acks", None):
            return NO_ACKS
        shared = [permission for permission in needs or () if not _is_local(permission)]
        if shared and getattr(params, "lives", None):
            return NO_EPHEMERAL_KEYS
        refusal = self.check(method, shared)
        if refusal is None and shared and isinstance(params, KvPut | KvMput):
            return self._check_values(params, shared[0])
        return refusal

    def check(self, name: str, needs: Iterable[Permission]) -> RequestError | None:
        """Return the error with which this leaf refuses the method or Redis command `name`, or None if it is allowed.

        `needs` are the permissions that the call requires.
        """
        if name in NOTIFICATIONS:
            return None
        for need in needs:
            if not _is_local(need) and (refusal := self._check_need(need, is_listing=name in LISTINGS)):
                return refusal
        return None

    def holds_part_of(self, keyspace: str) -> bool:
        is_local = keyspace == DEFAULT_KEYSPACE or is_local_keyspace(keyspace)
        return is_local or any(leaf_range.keyspace == keyspace for leaf_range in self._uplink.ranges)

    def _check_values(self, params: KvPut | KvMput, need: Permission) -> RequestError | None:
        def may_write(key: bytes) -> bool:
            return self._check_need(replace(need, prefix=key), is_listing=False) is None

        for write in [params] if isinstance(params, KvPut) else params.items:
            if reason := bridge_objection(write.key, write.value, may_write):
                return RequestError("not_allowed", reason, details=(("leaf_of", self._uplink.user),))
        return None

    def _check_need(self, need: Permission, *, is_listing: bool) -> RequestError | None:
        if need.level is Level.ADMIN:
            return replace(NO_KEYSPACE_CHANGES, details=(("leaf_of", self._uplink.user),))
        if not self._uplink.user:
            return NOT_OPENED
        ranges = [leaf_range for leaf_range in self._uplink.ranges if leaf_range.keyspace == need.keyspace]
        covering = [leaf_range for leaf_range in ranges if need.prefix.startswith(leaf_range.prefix)]
        if any(leaf_range.level >= need.level for leaf_range in covering):
            return (
                None if any(leaf_range.is_filled for leaf_range in covering) else _filling_error(covering[0])
            )
        inside = [leaf_range for leaf_range in ranges if leaf_range.prefix.startswith(need.prefix)]
        if is_listing and (inside or (need.keyspace == DEFAULT_KEYSPACE and not need.prefix)):
            return next(
                (_filling_error(leaf_range) for leaf_range in inside if not leaf_range.is_filled), None
            )
        return self._missing_grant_error(need, is_listing=is_listing)

    def _missing_grant_error(self, need: Permission, *, is_listing: bool) -> RequestError:
        need = replace(need, keyspace=need.keyspace[:KEY_BYTES_MAX], prefix=need.prefix[:KEY_BYTES_MAX])
        user = self._uplink.user
        unreplicated = self._uplink.status().unreplicated
        scope = replace(need, prefix=b"").arguments().partition(" ")[2]
        if any(f"{grant} ".partition(" ")[2].startswith(f"{scope} ") for grant in unreplicated):
            text = (
                f"a leaf holds only existing keyspaces without shards or voters, and so not {need.keyspace!r}"
            )
            hint = "use a member or another keyspace, or create the dropped keyspace again on a member"
            return RequestError("not_allowed", text, hint)
        grant = need if is_listing else suggested_grant(need, user)  # a listing names its prefix itself
        text = f"this node is a leaf of the user {user}, and lacks the grant: {grant.arguments()}"
        if unreplicated:
            text += f"; these grants have no effect on a leaf: {', '.join(unreplicated)}"
        held = [leaf_range for leaf_range in self._uplink.ranges if leaf_range.keyspace == need.keyspace]
        return RequestError("not_allowed", text, _grant_hint(grant, user, held), details=(("leaf_of", user),))


LEAF_RULES: FeatureState[LeafRules | None] = FeatureState(
    lambda api: LeafRules(api) if api.node.config.is_leaf else None
)
"""The `LeafRules` of this node, or None if it is a member."""


def stays_at_site(keyspace: str, key: bytes) -> bool:
    return is_local_keyspace(keyspace) or (keyspace == DEFAULT_KEYSPACE and key.startswith(SERVICES_PREFIX))


def grant_text(held: LeafRange) -> str:
    """Format one of a leaf's grants as the arguments of `peernode user grant NAME`."""
    return Permission(held.level, Scope.KEYS, held.keyspace, held.prefix).arguments()


def _grant_hint(grant: Permission, user: str, held: list[LeafRange]) -> str:
    """Return the hint for an error about a missing grant. `held` are the grants that the leaf has in that keyspace.

    If an operator has limited the leaf to reading, or to a prefix, that is taken to be deliberate, and the hint
    suggests no command that would lift the limit. It does suggest the grant for a prefix if the keyspace or the
    prefix is named after the user.
    """
    name = f"{grant.keyspace}/{grant.prefix.decode(errors='replace')}"
    if re.search(rf"(?<![\w.-]){re.escape(user)}(?![\w-])", name) and (grant.prefix or not held):
        return grant_command(grant, user)
    if any(grant.prefix.startswith(leaf_range.prefix) for leaf_range in held):
        return "this site may only read these keys, which other sites may share; change them on a member"
    if held and not grant.prefix:
        return (
            "this site is granted only a part of the keyspace, and the rest may belong to other sites; "
            "stay within that part, as with: peernode files DIR --receive-only --subdirectory NAME"
        )
    return f"{grant_command(grant, user)}  {grant_warning(grant.level.name.lower())}"


def _is_local(need: Permission) -> bool:
    return need.scope is not Scope.KEYS or stays_at_site(need.keyspace, need.prefix)


def _is_for_client(params: object) -> bool:
    return bool(getattr(params, "client", False) or getattr(params, "user", None))


def _filling_error(held: LeafRange) -> RequestError:
    return RequestError(
        "unavailable",
        f"this leaf has not yet received all keys of the grant: {grant_text(held)}",
        "try again later, and see: peernode sync status",
        retryable=True,
    )
