"""The rules that confine a command, a script or a transaction to one shard."""

from peernode.protocol.keyspaces.placement import hash_slot

from ....features.sharding.shard_store import ShardStore
from ..resp.encoder import CommandError
from ..session import Command

CROSS_SLOT = "CROSSSLOT Keys in request don't hash to the same slot"

SCRIPT_COMMANDS = frozenset(("eval", "evalsha", "eval_ro", "evalsha_ro"))
PORTABLE_COMMANDS = SCRIPT_COMMANDS | {"ping", "echo", "time", "publish", "spublish", "unwatch"}
"""The commands that need no keys, and have the same effect on whichever member they run."""


def common_slot(keys: list[bytes]) -> int | None:
    """Return the hash slot of one or more keys, or None if they are in different slots."""
    slot = hash_slot(keys[0])
    return slot if len(keys) == 1 or all(hash_slot(key) == slot for key in keys) else None


def check_portable(command: Command, code: str = "ERR") -> None:
    """Raise `CommandError` unless a command may be part of a script or transaction that runs on a shard."""
    if not (
        command.keys[0]
        or command.key_count_at
        or command.unsupported_error
        or command.name in PORTABLE_COMMANDS
    ):
        name = command.name.replace("|", " ").upper()
        raise CommandError(
            f"{code} {name} cannot be used in a script or transaction on a sharded database; send it separately"
        )


def check_script_call(shard: ShardStore, command: Command, arguments: list[bytes]) -> None:
    """Raise `CommandError` if a script calls a command that would reach beyond the script's shard."""
    check_portable(command)
    replica = shard.replica
    if any(replica.placement.shard_of(key) != replica.row.shard for key in command.keys_in(arguments)):
        raise CommandError(
            "ERR Script attempted to access a non local key in a cluster node; "
            "give all of its keys the same {hash tag}"
        )
