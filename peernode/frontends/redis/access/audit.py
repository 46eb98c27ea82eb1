"""Writes an audit line for each successful Redis command that needs the level `admin`."""

from dataclasses import replace

from ....api.access.control import ClientOrigin
from ....features.access.admin_calls import describe_caller, log_change
from ..interfaces import DeferredReply
from ..session import Command, RedisSession
from .needs import ADMIN_NEEDS


def with_audit(command: Command) -> Command:
    """Make the handlers of a command and its subcommands log their calls, if they are in `ADMIN_NEEDS`."""
    if command.subcommands:
        return replace(
            command,
            subcommands={name: with_audit(subcommand) for name, subcommand in command.subcommands.items()},
        )
    if command.name not in ADMIN_NEEDS or (handler := command.run) is None:
        return command

    def run(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
        reply = handler(session, arguments)
        caller = describe_caller(session.login, ClientOrigin("redis", session.address.rpartition(":")[0]))
        settings = arguments[2::2] if command.name == "config|set" else ()
        log_change(session.context.api, caller, command.name, b" ".join(settings).decode(errors="replace"))
        return reply

    return replace(command, run=run)
