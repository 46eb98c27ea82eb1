"""COMMAND and its subcommands, which describe the entries of the command table to clients."""

from collections.abc import Mapping

from ..globs import compile_glob
from ..resp.encoder import EMPTY_ARRAY, SYNTAX_ERROR, CommandError, array, bulk, number, simple
from ..session import Command, RedisSession, command_group


def introspection_command(table: Mapping[bytes, Command]) -> Command:
    """Build the definition of COMMAND, whose replies describe the commands in `table`."""
    replies = CommandReplies(table)
    return Command(
        "command",
        -1,
        replies.describe_all,
        subcommands=command_group(
            "command",
            Command("command|count", 2, replies.count),
            Command("command|info", -2, replies.info),
            Command("command|docs", -2, replies.docs),
            Command("command|list", -2, replies.list_names),
            Command("command|getkeys", -4, replies.getkeys),
        ).subcommands,
    )


class CommandReplies:
    """The handlers of COMMAND and its subcommands. They read `table` at each call, so it may be filled later."""

    def __init__(self, table: Mapping[bytes, Command]) -> None:
        self._table = table

    def describe_all(self, session: RedisSession, _: list[bytes]) -> bytes:
        return array(
            [describe_command(session, command) for _, command in self._look_up([]) if command is not None]
        )

    def count(self, _: RedisSession, __: list[bytes]) -> bytes:
        return number(sum(name.islower() for name in self._table))

    def info(self, session: RedisSession, arguments: list[bytes]) -> bytes:
        matches = self._look_up(arguments[2:])
        return array(
            [
                session.null_array if command is None else describe_command(session, command)
                for _, command in matches
            ]
        )

    def docs(self, session: RedisSession, arguments: list[bytes]) -> bytes:
        matches = self._look_up(arguments[2:])
        return session.encode_map(
            {
                bulk(name.lower()): session.encode_map({bulk(b"summary"): bulk(command.summary.encode())})
                for name, command in matches
                if command is not None
            }
        )

    def list_names(self, _: RedisSession, arguments: list[bytes]) -> bytes:
        commands = [command for name, command in self._table.items() if name.islower()]
        names = [
            variant.name.encode()
            for command in commands
            for variant in (command, *command.subcommands.values())
        ]
        match [word.upper() if index < 2 else word for index, word in enumerate(arguments[2:])]:
            case []:
                pass
            case [b"FILTERBY", b"PATTERN", pattern]:
                names = [name for name in names if compile_glob(pattern.lower()).fullmatch(name)]
            case [b"FILTERBY", b"MODULE" | b"ACLCAT", _]:
                names = []
            case _:
                raise CommandError(SYNTAX_ERROR)
        return array(list(map(bulk, names)))

    def getkeys(self, _: RedisSession, arguments: list[bytes]) -> bytes:
        request = arguments[2:]
        command = self._find(request[0])
        if command is not None and command.subcommands and len(request) > 1:
            command = command.subcommands.get(request[1].lower())
        if command is None:
            raise CommandError("ERR Invalid command specified")
        if not (command.keys[0] or command.key_count_at):
            raise CommandError("ERR The command has no key arguments")
        if not command.matches_arity(len(request)):
            raise CommandError("ERR Invalid number of arguments specified for command")
        return array([bulk(key) for key in command.keys_in(request)])

    def _look_up(self, names: list[bytes]) -> list[tuple[bytes, Command | None]]:
        if names:
            return [(name, self._find(name)) for name in names]
        return [(name, command) for name, command in self._table.items() if name.islower()]

    def _find(self, name: bytes) -> Command | None:
        parent_name, _, subcommand = name.lower().partition(b"|")
        command = self._table.get(parent_name)
        return command.subcommands.get(subcommand) if command is not None and subcommand else command


def describe_command(session: RedisSession, command: Command) -> bytes:
    """Encode a command's COMMAND INFO entry: name, arity, flags, key positions and subcommands.

    The other fields of the entry are left empty.
    """
    session.context.budget.checkpoint()
    flags = [simple("write")] if command.writes else [simple("readonly")] if command.keys[0] else []
    flags += [simple("movablekeys")] if command.key_count_at else []
    # Without this flag, redis-py's cluster client finds no node for a command whose argument is a channel.
    flags += [simple("pubsub")] if command.name.endswith(("publish", "subscribe")) else []
    subcommands = [describe_command(session, subcommand) for subcommand in command.subcommands.values()]
    key_positions = [number(position) for position in command.keys]
    return array(
        [
            bulk(command.name.encode()),
            number(command.arity),
            array(flags),
            *key_positions,
            EMPTY_ARRAY,
            EMPTY_ARRAY,
            EMPTY_ARRAY,
            array(subcommands),
        ]
    )
