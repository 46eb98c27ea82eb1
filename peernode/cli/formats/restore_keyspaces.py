"""Creates the keyspaces that a backup defines.

They must exist before their keys are written, or the writes would implicitly create last-write-wins keyspaces.
"""

import shlex
import time
from collections.abc import Iterable, Mapping
from typing import Any

from ...client import Client, PeernodeError
from ..output import printable
from .jsonl import SHARDED, ParsedLine

POLL_S = 0.05


def create_missing(node: Client, definitions: Iterable[ParsedLine], notes: list[str]) -> list[str]:
    """Create each keyspace in `definitions` that does not exist yet, and return the names created.

    If a keyspace's recorded voters are not all alive, voters are chosen automatically and a message is added to
    `notes`.
    """
    existing = {one["name"] for one in node.keyspaces() if one["defined"]}
    members = {member["name"] for member in node.members() if member["state"] == "alive"}
    created = []
    for definition in (line.metadata for line in definitions if line.metadata is not None):
        name, voters = definition["keyspace"], definition.get("voters")
        if name in existing:
            continue
        if voters and not members.issuperset(voters):
            problem = (
                f"the voters of {printable(name.encode())} ({', '.join(voters)}) "
                "are not all alive in this cluster"
            )
            notes.append(f"{problem}, so voters were chosen automatically")
            voters = None
        is_sharded = definition["policy"] == SHARDED
        try:
            if is_sharded:
                create_sharded(node, definition)
            else:
                node.create_keyspace(name, definition["policy"], voters=voters)
        except PeernodeError as error:
            if error.code != "unavailable":
                raise
            command = create_command(name, definition["policy"], definition if is_sharded else None)
            remedy = f"to pass an option, add it to this command, and then repeat the restore: {command}"
            raise PeernodeError(
                f"cannot restore the keyspace {printable(name.encode())}: {error.message}",
                code=error.code,
                hint="; ".join(filter(None, (error.hint, remedy))),
                retryable=error.retryable,
            ) from error
        created.append(name)
    return created


def create_command(name: str, policy: str, placement: Mapping[str, Any] | None) -> str:
    """Return the command line that creates a keyspace, which is sharded if it has a `placement`."""
    options = ["--policy", policy]
    if placement:
        options = ["--shards", str(placement["shards"]), "--replicas", str(placement["replicas"])]
        options += (word for rule in placement["on"] for word in ("--on", rule))
    return shlex.join(["peernode", "keyspace", "create", name, *options])


def create_sharded(node: Client, definition: dict[str, Any]) -> None:
    """Create a sharded keyspace, and wait up to the client's timeout for a replica of each shard to start."""
    name, deadline_s = definition["keyspace"], time.monotonic() + node.timeout_s
    node.create_keyspace(
        name, shards=definition["shards"], replicas=definition["replicas"], on=definition["on"]
    )
    while time.monotonic() < deadline_s:
        placement = node.keyspace(name)["placement"]
        if placement is None or placement["state"] != "unavailable":
            return
        time.sleep(POLL_S)
