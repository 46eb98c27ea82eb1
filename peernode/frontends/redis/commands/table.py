"""The table of all Redis commands. Each command module defines a tuple `COMMANDS` and is listed in `MODULES`."""

from ..access.audit import with_audit
from ..session import Command, command_group
from . import (
    bits,
    connection,
    expiry,
    field_expiry,
    hashes,
    info,
    keys,
    locks,
    pubsub,
    scripts,
    sets,
    strings,
    tracking,
    transactions,
    unsupported,
    zset_algebra,
    zsets,
)
from . import wait as wait
from .command_info import introspection_command

MODULES = (
    connection,
    info,
    strings,
    bits,
    keys,
    expiry,
    transactions,
    wait,
    pubsub,
    scripts,
    locks,
    hashes,
    field_expiry,
    sets,
    zsets,
    zset_algebra,
    unsupported,
)

COMMANDS: dict[bytes, Command] = {}
"""All commands by lowercase and by uppercase name. A mixed-case name costs a second lookup."""

for _command in (
    introspection_command(COMMANDS),
    command_group("client", *connection.CLIENT_SUBCOMMANDS, *tracking.CLIENT_SUBCOMMANDS),
    *(command for file in MODULES for command in file.COMMANDS),
):
    COMMANDS[_command.name.encode()] = COMMANDS[_command.name.upper().encode()] = with_audit(_command)
