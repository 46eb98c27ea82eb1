"""Validates `--witness`, which makes a node vote on transactions without holding a full replica.

A data directory never switches between witness and full member, because a witness's version vector covers entries
that it does not store.
"""

from ..run_options import RunOptions
from ..runtime.data_dir import DataDir
from .fatal_errors import InvalidOption, caused_by_option


@caused_by_option("witness")
def is_witness(options: RunOptions, data_dir: DataDir) -> bool:
    """Return whether this node runs as a witness (a voter without a full replica).

    Raises `StartError` if the options or the data directory conflict with that role.
    """
    if not (options.witness or data_dir.is_witness):
        return False
    if options.redis is not None or options.redis_cluster is not None or not options.votes:
        raise InvalidOption(
            "a witness cannot run with a Redis port or --no-voter: it only votes, and serves no keys",
            "leave out --redis, --redis-cluster and --no-voter",
        )
    if options.dns is not None:
        raise InvalidOption("a witness cannot serve DNS: it does not store the services", "leave out --dns")
    if not (data_dir.is_member or options.seeds or options.ticket):
        raise InvalidOption("a witness can join a cluster, but cannot create one", "add --ticket or --seed")
    if not data_dir.is_witness and data_dir.database.exists():
        hint = "make that member leave, and start the witness with another --name or --data-dir"
        raise InvalidOption(
            f"cannot start a witness: {data_dir.path} is the data directory of a full member", hint
        )
    return True
