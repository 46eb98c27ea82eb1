"""PUBLISH and SUBSCRIBE. Each message is a cluster event, so it reaches subscribers on all nodes.

A subscriber receives the messages that arrive after it subscribed, in the order in which each node published them.
A message published after a write also leaves this node after that write, so a subscriber that then reads the key
sees the written value.

PUBSUB reports the subscribers of all nodes, except on the Redis Cluster port, whose clients add up the replies.
"""

from collections.abc import Container

from peernode.protocol.types import NodeId

from ..collections.listing import iter_with_budget
from ..globs import compile_glob
from ..interfaces import DeferredReply, IncrementalWork
from ..resp.encoder import CommandError, array, bulk, excerpt, number
from ..session import Command, RedisSession, command_group
from ..topics import (
    CHANNEL,
    PATTERN,
    SHARD,
)

COMMAND_PREFIXES = {CHANNEL: "", PATTERN: "p", SHARD: "s"}


def subscribe_command(kind: str) -> Command:
    """Build the command definition for SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE."""
    name = f"{COMMAND_PREFIXES[kind]}subscribe"

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        replies = []
        for channel_name in arguments[1:]:
            session.frontend.pubsub.subscribe(session, (kind, channel_name))
            replies.append(encode_confirmation(session, name, kind, channel_name))
        return b"".join(replies)

    return Command(name, -2, run, allows_subscribers=True)


def unsubscribe_command(kind: str) -> Command:
    """Build the command definition for UNSUBSCRIBE, PUNSUBSCRIBE or SUNSUBSCRIBE.

    Without arguments, the command cancels all of the client's subscriptions of that `kind`.
    """
    name = f"{COMMAND_PREFIXES[kind]}unsubscribe"

    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        replies = []
        for channel_name in arguments[1:] or [
            name for channel_kind, name in session.subscriptions if channel_kind == kind
        ]:
            session.context.budget.keep_alive()
            session.frontend.pubsub.unsubscribe(session, (kind, channel_name))
            replies.append(encode_confirmation(session, name, kind, channel_name))
        return b"".join(replies) or encode_confirmation(session, name, kind, None)

    return Command(name, -1, run, allows_subscribers=True)


def encode_confirmation(session: RedisSession, message_type: str, kind: str, name: bytes | None) -> bytes:
    """Encode the confirmation of a subscribe or unsubscribe, with the client's subscription count.

    Shard channels are counted separately from ordinary channels and patterns.
    """
    shards = session.shard_subscriptions
    count = shards if kind == SHARD else len(session.subscriptions) - shards
    return session.encode_push(
        [bulk(message_type.encode()), session.null if name is None else bulk(name), number(count)]
    )


def publish_command(name: str, kind: str) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
        broker = session.frontend.pubsub
        return broker.throttle_reply(session, number(broker.publish((kind, arguments[1]), arguments[2])))

    return Command(name, 3, run)


def channels_command(name: str, kind: str) -> Command:
    """Build PUBSUB CHANNELS or SHARDCHANNELS, which list the channels that have subscribers."""

    def run(session: RedisSession, arguments: list[bytes]) -> bytes | DeferredReply:
        if len(arguments) > 3:
            subcommand = excerpt(arguments[1])
            raise CommandError(
                f"ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try PUBSUB HELP."
            )
        matches = compile_glob(arguments[2] if len(arguments) == 3 else b"*").fullmatch

        def work(names: list[bytes]) -> IncrementalWork:
            matched, size = [], 0
            for channel in names:
                if matches(channel):
                    matched.append(bulk(channel))
                    session.context.budget.check_reply(size := size + len(matched[-1]))
                yield
            return array(matched)

        return session.run_incrementally(work(subscribed_names(session, kind)))

    return Command(name, -2, run)


def numsub_command(name: str, kind: str) -> Command:
    def run(session: RedisSession, arguments: list[bytes]) -> bytes:
        return encode_counts(session, kind, arguments[2:], () if session.is_cluster else None)

    return Command(name, -2, run)


def encode_counts(
    session: RedisSession, kind: str, names: list[bytes], others: Container[NodeId] | None
) -> bytes:
    """Encode the number of subscribers of each channel on this node and on `others`, or on all if that is None."""
    count = session.frontend.pubsub.subscriber_count
    return array(
        [
            part
            for name in iter_with_budget(session, names)
            for part in (bulk(name), number(count((kind, name), others)))
        ]
    )


def numpat(session: RedisSession, _: list[bytes]) -> bytes:
    return number(len(subscribed_names(session, PATTERN)))


def subscribed_names(session: RedisSession, kind: str) -> list[bytes]:
    return session.frontend.pubsub.subscribed_names(kind, is_local=session.is_cluster)


COMMANDS = (
    *map(subscribe_command, COMMAND_PREFIXES),
    *map(unsubscribe_command, COMMAND_PREFIXES),
    publish_command("publish", CHANNEL),
    publish_command("spublish", SHARD),
    command_group(
        "pubsub",
        channels_command("pubsub|channels", CHANNEL),
        numsub_command("pubsub|numsub", CHANNEL),
        Command("pubsub|numpat", 2, numpat),
        channels_command("pubsub|shardchannels", SHARD),
        numsub_command("pubsub|shardnumsub", SHARD),
    ),
)
