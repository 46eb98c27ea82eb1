"""Methods about the integrity of this node's database.

`store.check` verifies that key listings are complete. `store.seen` lets an operator acknowledge reports of lost or
corrupt data.
"""

from collections.abc import Callable
from typing import NamedTuple, TypedDict

from peernode.protocol.errors import RequestError
from peernode.protocol.features.claims.overrides import AcknowledgeDamage
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE, SYSTEM_KEYSPACE

from ..api.api import Api
from ..api.findings import CORRUPT_ENTRIES
from ..api.rpc_types import EmptyResponse, NoParams, Params, Responder
from ..features.expected_bridges import EXPECTED_BRIDGES
from ..features.lost_commits import LOST_COMMITS
from ..features.sharding.shard_api import replica_of
from ..features.sharding.store_check import check_shards
from ..runtime.integrity_checks import IntegrityResult


class StoreCheck(Params, frozen=True):
    """Parameters of `store.check`.

    `fresh` forces a new check. By default the previous result is reused if it is recent, relative to how long that
    check took. `keyspaces` names sharded keyspaces whose replicas are checked too, wherever they are.
    `partial` skips the shards that are unavailable.
    """

    fresh: bool = False
    keyspaces: tuple[str, ...] = ()
    partial: bool = False


class StoreSeenResponse(TypedDict):
    """Response to `store.seen`: the acknowledged problems, which `node.health` no longer reports."""

    seen: list[str]


def check(api: Api, params: StoreCheck, respond: Responder[EmptyResponse]) -> None:
    """Verify that this node's key listings are complete, and respond with an error if they may not be.

    Corrupt entries do not fail the check, because listings report their keys explicitly.
    """

    def on_finding(finding: IntegrityResult) -> None:
        if error := listing_error(api, finding, "this node's list of keys"):
            respond(error)
        else:
            check_shards(
                api, params.keyspaces, StoreCheck(params.fresh), respond, skips_unavailable=params.partial
            )

    if api.store.queries.filling_error is not None:
        respond(api.store.queries.filling_error)
    else:
        check_database(api, params, on_finding)


def check_replica(api: Api, params: StoreCheck, respond: Responder[EmptyResponse]) -> None:
    """Verify that the key listings of a local shard replica are complete, for a `store.check` on any member."""
    listing = f"the list of keys of {replica_of(api).definition.name!r} on the node {api.node.config.name}"

    def on_finding(finding: IntegrityResult) -> None:
        error = listing_error(api, finding, listing)
        if error is None and (api.store.queries.awaits_refetch or api.store.queries.vanished_rows_error):
            error = incomplete_listing_error(
                listing,
                "keys are missing from the node's disk",
                "the node will fetch them from another replica",
            )
        respond(error or {})

    check_database(api, params, on_finding)


def check_database(api: Api, params: StoreCheck, on_finding: Callable[[IntegrityResult], None]) -> None:
    if api.runtime.disk.integrity_checker is None:
        on_finding(0)  # checks do not run on a full disk, and must not block a backup then
    else:
        api.runtime.disk.integrity_checker.request(on_finding, force=params.fresh)


def listing_error(api: Api, finding: IntegrityResult, listing: str) -> RequestError | None:
    """Return an error if an integrity check, or the comparison with a peer, shows that `listing` may lack keys."""
    divergent = [
        api.node.label_of(node)
        for node, is_repaired in api.store.queries.divergent_peers.items()
        if not is_repaired
    ]
    if not isinstance(finding, int):
        reason = f"the node's database is corrupt ({finding})"
        return incomplete_listing_error(listing, reason, "the node is repairing its database")
    if finding:
        reason = f"{finding} keys are missing from the node's disk"
        return incomplete_listing_error(listing, reason, "`peernode health` will show details soon")
    if any(keyspace in (SYSTEM_KEYSPACE, MEMBERS_KEYSPACE) for keyspace, _ in api.store.queries.lost_keys):
        reason = "rows are damaged on the member that the node copied"
        return incomplete_listing_error(listing, reason, "`peernode health` shows details")
    if divergent and api.runtime.disk.integrity_checker is not None:  # a full disk prevents the repair
        reason = f"the node's entries differ from those of {divergent[0]}"
        return incomplete_listing_error(listing, reason, "the two nodes are repairing the difference")
    return None


def incomplete_listing_error(listing: str, reason: str, next_step: str) -> RequestError:
    text = f"{listing} may be incomplete: {reason}"
    return RequestError(
        "internal", text, f"{next_step}; try again later, or use another node with --node", retryable=True
    )


def seen(api: Api, _: NoParams, respond: Responder[StoreSeenResponse]) -> None:
    """Acknowledge the current reports of lost or corrupt data, and of stopped `files`, `sql` and `reply` commands."""
    problems = [problem.text for problem in store_problems(api)]
    problems += (
        f"`{identity.command}` has stopped" for identity in EXPECTED_BRIDGES.get(api).dismiss(lambda _: True)
    )
    problems += (file.problem for file in LOST_COMMITS.get(api).acknowledge())
    api.runtime.losses.acknowledge()
    api.runtime.disk.report()
    api.dispatch(AcknowledgeDamage(lambda _: respond({"seen": problems})))


class StoreProblem(NamedTuple):
    """A message about lost or corrupt data. `is_public` promises that it contains no key."""

    text: str
    is_public: bool = False


def store_problems(api: Api) -> list[StoreProblem]:
    """Return the reports of lost or corrupt data that the operator has not acknowledged."""
    problems = [StoreProblem(incident.line, is_public=True) for incident in api.runtime.losses.incidents]
    if error := api.node.root_store.vanished_rows_error:
        text = f"{error.message}; they are restored once it has compared with an up-to-date member"
        problems.append(StoreProblem(text, is_public=True))
    stores = [api.node.root_store, *map(api.node.store_of, api.node.shards.replicas.values())]
    unacknowledged = {key for store in stores for key in store.damaged_keys - store.lost_keys}
    if lost := {key for store in stores for key in store.lost_keys}:
        key = min(lost)[1].decode(errors="backslashreplace")
        text = (
            f"{CORRUPT_ENTRIES} at the member that this node copied, such as {key!r}; "
            "an entry arrives from another member that has it, or when you write its key again"
        )
        problems.append(StoreProblem(text))
    if any(keyspace == MEMBERS_KEYSPACE for keyspace, _ in unacknowledged):
        text = (
            "members of hashes, sets or sorted sets are corrupt on disk; `peernode backup` lists their keys. "
            "They are repaired from another node that has them, or when you replace or delete those keys"
        )
        problems.append(StoreProblem(text, is_public=True))
    if corrupt := {full_key for full_key in unacknowledged if full_key[0] != MEMBERS_KEYSPACE}:
        key = min(corrupt)[1].decode(errors="backslashreplace")
        text = (
            f"{CORRUPT_ENTRIES}, such as {key!r}; "
            "an entry is repaired from another member that has it, or when you write its key again"
        )
        problems.append(StoreProblem(text))
    return problems
