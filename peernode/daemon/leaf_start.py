"""Checks the options of `run --leaf` against each other and against the data directory, and enrolls the leaf."""

from ..client.errors import NotAllowed
from ..client.tunnel.client_certificate import Credential
from ..log import Log
from ..run_options import RunOptions
from ..runtime.data_dir import DataDir
from ..runtime.time_and_random import Environment
from .bootstrap import JoinRefused, read_ticket
from .fatal_errors import InvalidOption, StartError, caused_by_option
from .peer_port import normalize_address
lazy from ..features.leaves.enrollment import TicketWithoutUser, enroll, open_leaf

MEMBER_OPTIONS = ("witness", "secret_file", "expect", "redis_cluster")
INVITE_HINT = "on any member: peernode invite --client --user NAME"


def check_role(options: RunOptions, data_dir: DataDir) -> None:
    """Raise `StartError` if the options and the data directory disagree on whether this daemon is a leaf."""
    if data_dir.is_leaf and not options.leaf:
        hint = "start it with --leaf; a member needs another --name or --data-dir"
        raise InvalidOption(f"{data_dir.path} is the data directory of a leaf", hint)
    if not options.leaf:
        return
    for option in MEMBER_OPTIONS:
        with caused_by_option(option, "leaf"):
            if getattr(options, option):
                why = f"--{option.replace('_', '-')} is for members, and cannot be used with --leaf"
                raise InvalidOption(why)
    with caused_by_option("leaf"):
        if data_dir.is_member and not data_dir.is_leaf:
            hint = "omit --leaf; a leaf needs another --name or --data-dir"
            raise InvalidOption(f"{data_dir.path} is the data directory of a member", hint)
        if not data_dir.is_leaf and options.ticket is None:
            raise InvalidOption("the first start of a leaf needs --ticket", INVITE_HINT)


async def ensure_enrolled(
    options: RunOptions, data_dir: DataDir, environment: Environment, log: Log
) -> Credential:
    """Redeem the ticket if it is new to this leaf, and return the leaf's credential. Raises `StartError`."""
    with caused_by_option("seeds"):
        seeds = tuple(map(normalize_address, options.seeds))
    with caused_by_option("ticket"):
        try:
            if options.ticket is not None:
                await enroll(data_dir, read_ticket(options.ticket), seeds, environment, log)
        except TicketWithoutUser:
            why = "a leaf needs the ticket of a user, and this one has none"
            raise InvalidOption(why, INVITE_HINT) from None
        except JoinRefused as invalid:
            raise StartError(str(invalid), INVITE_HINT, code=7) from None
        except NotAllowed as refusal:
            raise StartError(refusal.message, INVITE_HINT, code=7) from None
    return open_leaf(data_dir, seeds, environment)
