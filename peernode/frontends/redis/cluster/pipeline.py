"""Collects consecutive commands of a pipeline into a run, which is forwarded as one batch for each shard."""

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId

from ....limits import REDIS_RUN_COMMANDS_MAX
from ..access.needs import is_allowed
from ..interfaces import PipelinedConnection
from ..lua.script_cache import SHA_COMMANDS
from ..resp.encoder import CommandError, array, number
from ..resp.parser import try_parse_int
from ..session import Command, RedisSession
from .forwarder import ShardClient
from .messages import Call
from .slots import CROSS_SLOT, SCRIPT_COMMANDS, common_slot

SPLIT_KEYS_MAX = 20_000
"""The maximum number of keys in a command that is split. Splitting is not interrupted by other clients."""

Combiner = Callable[[list[bytes]], bytes]


def first_reply(replies: list[bytes]) -> bytes:
    return replies[0]


def add_counts(replies: list[bytes]) -> bytes:
    return number(sum(try_parse_int(reply[1:-2]) or 0 for reply in replies))


def join_arrays(replies: list[bytes]) -> bytes:
    return array([reply.removeprefix(b"*1\r\n") for reply in replies])


COMBINERS: dict[str, Combiner] = {
    "mget": join_arrays,
    "mset": first_reply,
    **dict.fromkeys(("del", "unlink", "exists", "touch"), add_counts),
}
"""The commands that are split by key if their keys are in several hash slots, and how to combine the replies."""


class CommandRun:
    """Commands of one client that are forwarded together. Those on different shards run in any order."""

    def __init__(self, client: ShardClient, keyspace: KeyspaceDefinition) -> None:
        self._client = client
        self._session = client.session
        self._keyspace = keyspace
        self._calls: list[tuple[ShardId, Call]] = []
        self._requests: list[tuple[int, Combiner]] = []
        """For each request of the client, the number of its calls, and how to combine their replies."""
        self._is_write = False

    def add(self, command: Command, arguments: list[bytes], keys: list[bytes]) -> None:
        """Append a command. Raises `CommandError`, and changes nothing, if it cannot be forwarded."""
        if common_slot(keys) is not None:
            self._add_call(keys[0], Call([with_script_text(self._session, command, arguments)]))
            self._requests.append((1, first_reply))
        else:
            for part in self._split(command, arguments):
                self._add_call(part[1], Call([part]))
            self._requests.append((len(keys), COMBINERS[command.name]))
        self._is_write |= command.writes or command.name in SCRIPT_COMMANDS

    def add_transaction(self, key: bytes) -> None:
        """Append the session's open transaction, which belongs to the shard of `key`, and end it."""
        session, commands = self._session, [[b"multi"]]
        for command, arguments in session.queue or ():
            commands.append(arguments)
            with suppress(CommandError):  # the primary reports the error as that command's reply
                commands[-1] = with_script_text(self._session, command, arguments)
        watched = [(name, version) for (_, name), version in session.watched.items()]
        self._add_call(key, Call([*commands, [b"exec"]], watched))
        self._requests.append((1, first_reply))
        self._is_write = True
        session.leave_transaction()

    def extend_from(self, connection: PipelinedConnection) -> None:
        """Append the client's buffered requests, up to the first one that is not an ordinary command with keys."""
        while len(self._calls) < REDIS_RUN_COMMANDS_MAX and (request := connection.read_ahead()) is not None:
            if not self._try_add(request):
                connection.unread(request)
                return
            self._session.frontend.requests += 1

    async def run(self) -> bytes:
        """Run all commands, and return their concatenated replies."""
        replies, output = iter(await self._client.run(self._calls, is_write=self._is_write)), []
        for count, combine in self._requests:
            parts = list(islice(replies, count))
            output.append(next((part for part in parts if part.startswith(b"-")), None) or combine(parts))
        return b"".join(output)

    def _try_add(self, request: list[bytes]) -> bool:
        command, locks = self._session.commands.get(request[0].lower()), self._session.locks
        if command is None or command.bypasses_multi or not command.matches_arity(len(request)):
            return False
        if not (keys := command.keys_in(request)) or (locks and locks.has_lock(keys)):
            return False
        try:
            if not is_allowed(self._session, command, request):
                return False
            self.add(command, request, keys)
        except CommandError:
            return False
        return True

    def _add_call(self, key: bytes, call: Call) -> None:
        self._calls.append(((self._keyspace.id, placement_of(self._keyspace).shard_of(key)), call))

    def _split(self, command: Command, arguments: list[bytes]) -> list[list[bytes]]:
        if command.name not in COMBINERS:
            raise CommandError(CROSS_SLOT)
        step = command.keys[2]
        count, remainder = divmod(len(arguments) - 1, step)
        if remainder:
            raise CommandError(f"ERR wrong number of arguments for '{command.name}' command")
        if count > SPLIT_KEYS_MAX:
            raise CommandError(
                f"ERR a command on several hash slots can have at most {SPLIT_KEYS_MAX} keys; split it"
            )
        parts = [[arguments[0], *arguments[at : at + step]] for at in range(1, len(arguments), step)]
        if command.name == "mset":
            for _, key, value in parts:
                self._session.database.check_storable(key, value)
        return parts


def with_script_text(session: RedisSession, command: Command, arguments: list[bytes]) -> list[bytes]:
    """Turn EVALSHA into EVAL, because the client has loaded the script on this node, not on the one that runs it."""
    if command.name not in SCRIPT_COMMANDS:
        return arguments
    scripts = session.frontend.scripts
    script = (scripts.find if command.name in SHA_COMMANDS else scripts.load)(session.user, arguments[1])
    if script is None:
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    return [command.name.replace("sha", "").encode(), script.text, *arguments[2:]]
