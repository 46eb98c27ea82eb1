"""Makes an empty data directory a cluster member, by creating a cluster or joining one with a ticket.

The ticket comes from the command line, or from a daemon of the same user on this machine, since access to that
daemon's socket already allows creating tickets. Such a daemon issues a ticket only if the seed is an address of its
own cluster.
"""

from collections.abc import Awaitable, Callable, Iterable
from random import Random

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.identity.certificates import cluster_id_of, cluster_of, issue_first_chains
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import Ticket, parse
from peernode.protocol.types import node_text

from ..client.transport.confinement import check_ticket_cluster
from ..limits import ISSUER_WAIT_S, JOIN_ATTEMPT_S
from ..log import Log
from ..net.address import expand_address, join_address, resolve_address, split_address
from ..net.advertise_hint import ADVERTISE_HINT
from ..net.join import (
    IssuerNotReady,
    IssuerUnreachable,
    JoinResult,
    NotTheIssuer,
    RefusedByHolder,
    RefusedByIssuer,
    TicketRefused,
    join,
)
from ..net.knock import KNOCK_PREFIX, is_knock_for
from ..net.listener import PeerListener
from ..net.local_addresses import reaches_listener
from ..runtime.connection_limit import unauthenticated_max
from ..runtime.data_dir import DataDir
from ..runtime.time_and_random import Environment
from ..system.daemon_registry import Registration, running
lazy from ..client import PeernodeError, connect_sync

RETRY_MIN_S, RETRY_MAX_S = 0.2, 5.0
FIRST_WARNING_ATTEMPT = 1
"""The number of failed join attempts before the first warning. It repeats each time the count doubles."""
HEAD_START_S = 0.5
FAR = 2
LOCAL_TICKET_TTL_MS = 60_000
INVITE_HINT = "on any member: peernode invite"
START_SEED_HINT = "start one of these members; the first node of a cluster starts without --seed"


class JoinRefused(Exception):
    """No member admits this node to the cluster. `hint` explains how to get a ticket."""

    def __init__(self, message: str, hint: str = INVITE_HINT) -> None:
        super().__init__(message)
        self.hint = hint


def create_cluster(data_dir: DataDir, environment: Environment) -> None:
    """Create a cluster whose only member is this node. The cluster's private key is saved in the data directory."""
    cluster_key = data_dir.make_cluster_key(environment.entropy(32))
    node_key = data_dir.node_key(environment.entropy(32))
    data_dir.save_membership(issue_first_chains(cluster_key.private, node_key.node_id))


def change_cluster(
    data_dir: DataDir, text: str | None, seeds: tuple[str, ...], daemons: Iterable[Registration]
) -> bool:
    """Abandon the data directory's cluster if the ticket or the seeds name another one. Return whether it did.

    This helps an operator who first ran the daemon without a seed, and so created a cluster by mistake. A cluster
    that has other members is never abandoned. Raises `JoinRefused` if the node holds keys, which would be lost.
    """
    ours = cluster_of(data_dir.chains().chain).hex()
    ticket = parse(text) if text is not None else None
    if isinstance(ticket, Ticket):
        asked = cluster_id_of(ticket.cluster_key).hex()
    else:
        near = sorted((distance(daemon, seeds), daemon.cluster_id) for daemon in daemons)
        asked = near[0][1] if near and near[0][0] < FAR else ours
    if asked == ours:
        return False
    has_members, has_keys = data_dir.peers_and_keys_exist()
    if has_members:
        return False
    if has_keys:
        hint = (
            "join with a new data directory (--name NAME or --data-dir DIR); to bring the stored data along, "
            "run `peernode backup` in the old cluster and `peernode restore` in the new one"
        )
        raise JoinRefused(
            f"cannot join another cluster: {data_dir.path} already has a cluster of its own, which contains keys",
            hint,
        )
    data_dir.forget_cluster()
    return True


def distance(daemon: Registration, seeds: Iterable[str]) -> int:
    """Rank how well a local daemon matches the seeds: 0 for its address, 1 for its port on this machine, or `FAR`."""
    if daemon.address in seeds:
        return 0
    port = split_address(daemon.address)[1]
    return 1 if any(reaches_listener(seed, join_address("::", port)) for seed in seeds) else FAR


def read_ticket(text: str) -> Ticket:
    """Decode a join ticket. Raises `JoinRefused` with the reason if the ticket is invalid."""
    ticket = parse(text)
    if isinstance(ticket, RequestError):
        raise JoinRefused(ticket.message, ticket.hint)
    try:
        check_ticket_cluster(cluster_id_of(ticket.cluster_key))
    except PeernodeError as refusal:
        raise JoinRefused(refusal.message, refusal.hint) from None
    return ticket


async def ticket_for(seeds: tuple[str, ...], listens_at: str, environment: Environment, log: Log) -> Ticket:
    """Get a join ticket from one of the user's daemons on this machine, waiting for a seed to start if necessary.

    Raises `JoinRefused` if no local daemon can issue a ticket for the seeds' cluster.
    """
    found = [address for seed in seeds for address in await resolve_address(seed)]
    if all(reaches_listener(address, listens_at) for address in found):
        hint = "the first node of a cluster starts without --seed"
        raise JoinRefused(f"cannot join through {', '.join(seeds)}: that is this node's own address", hint)
    addresses = tuple(dict.fromkeys((*seeds, *found)))
    try:
        return await trio.to_thread.run_sync(local_ticket, seeds, addresses)
    except JoinRefused:
        await await_member(
            [seed for seed in seeds if not reaches_listener(seed, listens_at)], environment, log
        )
    return await trio.to_thread.run_sync(local_ticket, seeds, addresses)


def local_ticket(seeds: tuple[str, ...], addresses: tuple[str, ...]) -> Ticket:
    """Request a join ticket from the local daemons. Raises `JoinRefused` if none can issue one.

    `addresses` are all addresses of the seeds. Daemons at these addresses are tried first, because the issuer has
    to record the ticket's use, and another daemon's disk may be full.
    """
    asked: list[str] = []
    for daemon in sorted(running(), key=lambda daemon: distance(daemon, addresses)):
        try:
            with connect_sync(daemon.socket, password=False) as client:
                made = client.call("ticket.create", ttl_ms=LOCAL_TICKET_TTL_MS, uses=1, seeds=list(addresses))
                return read_ticket(made["ticket"])
        except PeernodeError as error:
            asked.append(f"{daemon.name}: {error.message}")
    details = f" ({'; '.join(asked)})" if asked else ""
    raise JoinRefused(f"joining through {', '.join(seeds)} needs a ticket{details}")


async def await_member(seeds: list[str], environment: Environment, log: Log) -> None:
    """Wait until a member responds at one of the seeds. Each seed is probed with an invalid ticket."""
    ticket = Ticket(bytes(8), bytes(16), bytes(32), ())
    key = NodeKey.from_seed(environment.entropy(32))
    random = environment.random()
    has_warned = False

    async def ask(seed: str) -> None:
        nonlocal has_warned
        backoff_s = RETRY_MIN_S
        while True:
            try:
                await join(ticket, seed, key, environment.entropy(16))
            except TicketRefused:
                nursery.cancel_scope.cancel()
            except IssuerUnreachable as error:
                log.debug("join.retry", address=seed, why=str(error))
                if not has_warned:
                    has_warned = True
                    log.warning("join.waiting", why=f"no member answers: {error}", hint=START_SEED_HINT)
            await trio.sleep(with_jitter(backoff_s, random))
            backoff_s = min(RETRY_MAX_S, backoff_s * 2)

    async with trio.open_nursery() as nursery:
        for seed in seeds:
            nursery.start_soon(ask, seed)


async def join_cluster(
    data_dir: DataDir,
    ticket: Ticket,
    addresses: tuple[str, ...],
    seeds: tuple[str, ...],
    environment: Environment,
    log: Log,
    listener: trio.socket.SocketType | None = None,
) -> None:
    """Redeem the ticket at the first member that accepts it, and save the certificates in the data directory.

    If no member at `addresses` accepts it, members that knock at `listener` (net/knock.py) are asked too, because
    sites that have lost their hub cannot be dialed. `seeds` are saved for later starts. Raises `JoinRefused` if the
    ticket is refused.
    """
    key = data_dir.node_key(environment.entropy(32))
    outcomes: list[tuple[str, JoinResult] | JoinRefused] = []
    has_failed = trio.Event()

    def finish(outcome: tuple[str, JoinResult] | JoinRefused) -> None:
        outcomes.append(outcome)
        nursery.cancel_scope.cancel()

    async def answer_knock(sock: trio.socket.SocketType) -> None:
        try:
            if await is_knock_for(sock, cluster_id_of(ticket.cluster_key)):
                caller, nonce = join_address(*sock.getpeername()[:2]), environment.entropy(16)
                joined = await join(ticket, caller, key, nonce, any_member=True, sock=sock)
                finish((caller, joined))
        except (RefusedByIssuer, RefusedByHolder) as refusal:
            finish(JoinRefused(f"the ticket was refused: {refusal}"))
        except (OSError, TicketRefused, IssuerUnreachable) as failure:
            log.debug("join.retry", address="a member that has connected", why=str(failure))

    async def await_knocks(sock: trio.socket.SocketType) -> None:
        await has_failed.wait()
        await PeerListener({KNOCK_PREFIX: answer_knock}, lambda *_: None, log, unauthenticated_max()).serve(
            sock
        )

    dialed: tuple[str, ...] = ()
    async with trio.open_nursery() as nursery:
        if listener is not None:
            nursery.start_soon(await_knocks, listener)
        try:
            finish(granted := await keep_asking(ticket, addresses, key, environment, log, has_failed))
            dialed = granted[:1]
        except JoinRefused as refused:
            finish(refused)
    if isinstance(outcome := outcomes[0], JoinRefused):
        raise outcome
    address, joined = outcome
    data_dir.save_membership(joined.chains, tuple(dict.fromkeys((*seeds, *dialed, *joined.addresses))))
    log.event("join.enrolled", address=address, id=node_text(key.node_id)[:8])


async def keep_asking(
    ticket: Ticket,
    addresses: tuple[str, ...],
    key: NodeKey,
    environment: Environment,
    log: Log,
    has_failed: trio.Event,
) -> tuple[str, JoinResult]:
    """Repeat `join_first` with exponential backoff until it succeeds. `has_failed` is set before the first retry."""
    random = environment.random()
    backoff_s = RETRY_MIN_S
    attempt, warn_at = 0, FIRST_WARNING_ATTEMPT
    waits_until_s = trio.current_time() + ISSUER_WAIT_S
    while True:
        attempt += 1
        may_wait = trio.current_time() < waits_until_s
        granted = await join_first(ticket, addresses, key, environment, log, may_wait=may_wait)
        if granted is not None:
            return granted
        has_failed.set()
        if attempt == warn_at:
            warn_at *= 2
            why = f"no member that can admit this node answers at {', '.join(addresses) or 'any address'}"
            hint = (
                "create the ticket on a member that this machine can reach; "
                "if the member has another address, press Ctrl-C and add --seed H:P; "
                "if this node replaces the only hub at its address, the sites connect within 30 s; "
                f"{ADVERTISE_HINT}"
            )
            log.warning("join.waiting", why=why, hint=hint)
        await trio.sleep(with_jitter(backoff_s, random))
        backoff_s = min(RETRY_MAX_S, backoff_s * 2)


async def join_first(
    ticket: Ticket,
    addresses: tuple[str, ...],
    key: NodeKey,
    environment: Environment,
    log: Log,
    *,
    may_wait: bool = False,
) -> tuple[str, JoinResult] | None:
    """Offer the ticket to its issuer, or else to other members. Return the address that accepts, and its response.

    The issuer is preferred, because `revoke --with-invited` goes by the member that admitted a node. Returns None
    if the attempt should be repeated. Raises `JoinRefused` if the issuer refused the ticket, or if another member
    did and none that answers can still accept it. With `may_wait`, a member that merely lacks the ticket does not
    count while the issuer is unreachable.
    """
    failures: dict[str, TicketRefused | IssuerUnreachable] = {}
    granted = await offer(
        addresses, lambda address: join(ticket, address, key, environment.entropy(16)), failures
    )
    refusals: list[TicketRefused] = [
        failure for failure in failures.values() if isinstance(failure, RefusedByIssuer)
    ]
    if granted is None and not refusals:
        others = [address for address, failure in failures.items() if isinstance(failure, NotTheIssuer)]
        granted = await offer(
            others,
            lambda address: join(ticket, address, key, environment.entropy(16), any_member=True),
            failures,
        )
        if not any(isinstance(failure, IssuerNotReady) for failure in failures.values()):
            members_first = (failures[address] for address in (*others, *failures))
            refusals = [failure for failure in failures.values() if isinstance(failure, RefusedByHolder)]
            if not (may_wait and may_have_missed_issuer(ticket, failures)):
                refusals += [failure for failure in members_first if isinstance(failure, TicketRefused)]
    if granted is not None:
        return granted
    if refusals:
        raise JoinRefused(f"the ticket was refused: {refusals[0]}")
    for address, failure in failures.items():
        log.event("join.retry", address=address, why=str(failure))
    return None


def may_have_missed_issuer(ticket: Ticket, failures: dict[str, TicketRefused | IssuerUnreachable]) -> bool:
    """Return whether the issuer may be at an address that did not answer. A ticket lists its issuer first."""
    has_refused = any(isinstance(failures.get(address), TicketRefused) for address in ticket.addresses[:1])
    return not has_refused and any(isinstance(failure, IssuerUnreachable) for failure in failures.values())


async def offer(
    names: Iterable[str],
    redeem: Callable[[str], Awaitable[JoinResult]],
    failures: dict[str, TicketRefused | IssuerUnreachable],
) -> tuple[str, JoinResult] | None:
    """Call `redeem` for every address of `names` with staggered starts, and return the first success.

    Errors are added to `failures`. Once another member has answered, the search for the issuer has a time limit.
    """
    granted: list[tuple[str, JoinResult]] = []

    async def ask(name: str, ended: trio.Event) -> None:
        async with trio.open_nursery() as asked:
            for address in await expand_address(name):
                asked.start_soon(attempt, address)
        ended.set()

    async def attempt(address: str) -> None:
        scope = nursery.cancel_scope
        failures[address] = IssuerUnreachable(f"{address} does not answer")  # stays if this is cancelled
        try:
            granted.append((address, await redeem(address)))
            scope.cancel()
        except (TicketRefused, IssuerUnreachable) as failure:
            failures[address] = failure
            if isinstance(failure, RefusedByIssuer):
                scope.cancel()
            elif isinstance(failure, NotTheIssuer):
                scope.deadline = min(scope.deadline, trio.current_time() + JOIN_ATTEMPT_S)

    async with trio.open_nursery() as nursery:
        for name in names:
            ended = trio.Event()
            nursery.start_soon(ask, name, ended)
            with trio.move_on_after(HEAD_START_S):
                await ended.wait()
    return granted[0] if granted else None


def with_jitter(backoff_s: float, random: Random) -> float:
    return random.uniform(backoff_s / 2, backoff_s)
