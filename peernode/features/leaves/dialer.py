"""The leaf's end of the link: keeps one connection to some member, for as long as the daemon runs.

The leaf tries all addresses in random order, and pauses between rounds with jittered exponential backoff. A handshake
costs about 5 kB, so an address that has refused the leaf after one also gets a pause of its own.
"""

import ssl
from functools import partial
from math import inf

import trio

from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.features.leaves.link import LeafCloseReason
from peernode.protocol.network_profile import HUB_REDIAL_S, LEAF_CONNECT_S, REJECTED_REDIAL_S
from peernode.protocol.types import node_text

from ...api.api import Api, FeatureState
from ...client.tunnel.client_certificate import Credential
from ...limits import REMOTE_CLIENT_MEMBERS_MAX
from ...net.address import STREAM_ERRORS, DialError, closed_on_error, connect, expand_address
from ...net.tls import LEAF_ALPN, peer_of
from ...net.tls_stream import TlsStream
from .limits import LEAF_HANDSHAKE_S, LEAF_MOVE_S, LEAF_REDIAL_S, LEAF_REFUSED_PAUSE_MAX_S, LEAF_STABLE_S
from .link import LEAF_PREFIX, LeafLink, LinkEnd
from .switchboard import SWITCHBOARD

ADDRESSES_REMEMBERED_MAX = 8 * REMOTE_CLIENT_MEMBERS_MAX
CONNECT_HINT = (
    "check that a member runs and that this machine can reach its port, or pass a new one as --seed"
)
ENROLL_HINT = "create a ticket with `peernode invite --client --user NAME`, and start this leaf with --ticket"
NOT_CONNECTED = RequestError(
    "unavailable", "this leaf has not reached a member yet", CONNECT_HINT, retryable=True
)


class LeafDialer:
    """Keeps a leaf connected. `DaemonState.uplink_error` says why it is not."""

    credential: Credential

    def __init__(self, api: Api) -> None:
        self._shared = api.shared
        self._log = api.runtime.log
        self._board = SWITCHBOARD.get(api)
        self._random = api.runtime.environment.random()
        self._refusals: dict[str, tuple[float, float]] = {}
        """For each address that has refused the leaf: the backoff in seconds, and the time at which it ends."""
        self._failures: dict[str, LinkEnd] = {}
        """The latest failure at each address since a link was last up."""
        self._last_address = ""

    def configure(self, credential: Credential) -> None:
        self.credential = credential
        credential.context.set_alpn_protocols([LEAF_ALPN])

    async def run(self) -> None:
        backoff_s = LEAF_REDIAL_S
        while True:
            if await self._dial_round() >= LEAF_STABLE_S:
                backoff_s = LEAF_REDIAL_S
            await trio.sleep(self._random.uniform(backoff_s / 2, backoff_s))
            backoff_s = min(2 * backoff_s, HUB_REDIAL_S)

    async def _dial_round(self) -> float:
        """Try each address until a link comes up, and serve it. Return for how many seconds it was up."""
        for name in self._shuffled(self.credential.addresses):
            # The preferred address stays in the saved list after a connection, even if no member advertises it.
            self.credential.prefer(name)
            for address in self._shuffled(await expand_address(name)):
                _, paused_until_s = self._refusals.get(address, (0.0, -inf))
                if (
                    trio.current_time() >= paused_until_s
                    and (lasted_s := await self._try(address)) is not None
                ):
                    return lasted_s
        return 0.0

    def _shuffled(self, addresses: list[str] | tuple[str, ...]) -> list[str]:
        return sorted(addresses, key=lambda address: (address == self._last_address, self._random.random()))

    async def _try(self, address: str) -> float | None:
        """Dial an address, and serve the link. Return how long it was up, or None if it never was."""
        try:
            with trio.fail_after(LEAF_HANDSHAKE_S + LEAF_CONNECT_S[self._board.hello.network]) as attempt:
                link = await self._open(address, attempt)
        except (DialError, OSError, trio.TooSlowError, *STREAM_ERRORS) as error:
            self._on_failure(address, LinkEnd(None, str(error.__cause__ or error) or "no answer"))
            return None
        except ProtocolViolation as violation:
            self._on_failure(address, LinkEnd(LeafCloseReason.PROTOCOL, violation.detail))
            return None
        try:
            lasted_s = await self._serve(link, address) if link.end is None else None
            assert link.end is not None
            self._on_failure(address, link.end)
        finally:
            await link.aclose()
        return lasted_s

    async def _open(self, address: str, attempt: trio.CancelScope) -> LeafLink:
        """Connect to a member, and return the link. If the member has refused it, the link's `end` says why."""
        stream = await self._handshake(address, attempt)
        with closed_on_error(stream.socket):
            member = peer_of(stream, self.credential.cluster, LEAF_ALPN)
            self.credential.revocations.admit(stream, member)
            link = self._board.new_link(stream, member)
            link.cluster = self.credential.cluster
            await link.greet(self._board.hello)
        return link

    async def _handshake(self, address: str, attempt: trio.CancelScope) -> TlsStream:
        on_socket = partial(self._shared.runtime.links.inject_faults, peer=None, dialled=address)
        sock = await connect(address, LEAF_CONNECT_S[self._board.hello.network], on_socket, extends=attempt)
        try:
            stream = TlsStream(sock, self.credential.context)
            await sock.send(LEAF_PREFIX)
            await stream.do_handshake()
        except BaseException as error:
            sock.close()
            if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                raise ProtocolViolation(
                    CloseReason.WRONG_CLUSTER, "this is no member of the cluster"
                ) from None
            raise
        return stream

    async def _serve(self, link: LeafLink, address: str) -> float:
        started_s, self._last_address = trio.current_time(), address
        self._failures.clear()
        self._shared.uplink_error = None
        self._log.event("uplink.connected", address=address, member=node_text(link.peer)[:8])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_alive, link)
            await self._board.serve(link)
            nursery.cancel_scope.cancel()
        if (lasted_s := trio.current_time() - started_s) >= LEAF_STABLE_S:
            self._refusals.pop(address, None)
        return lasted_s

    async def _keep_alive(self, link: LeafLink) -> None:
        """Send the link's pings, and close the link about once a day so that the leaf moves to another member.

        A stolen member would never tell the leaf of its own revocation.
        """
        move_s = trio.current_time() + LEAF_MOVE_S * self._random.uniform(0.75, 1)
        while True:
            await trio.sleep_until(link.keep_alive(trio.current_time()))
            if trio.current_time() >= move_s:
                link.close(None, "the leaf changes its member once a day")

    def _on_failure(self, address: str, end: LinkEnd) -> None:
        earlier_s, _ = self._refusals.pop(address, (0.0, 0.0))
        if end.reason is not None:
            is_temporary = end.reason is LeafCloseReason.UNAVAILABLE
            pause_s = min(
                max(LEAF_REDIAL_S, 2 * earlier_s),
                REJECTED_REDIAL_S if is_temporary else LEAF_REFUSED_PAUSE_MAX_S,
            )
            self._refusals[address] = pause_s, trio.current_time() + pause_s * self._random.uniform(0.5, 1)
        if self._failures.pop(address, None) != end:
            self._log.warning("uplink.down", address=address, why=end.detail)
        self._failures[address] = end
        for remembered in (self._refusals, self._failures):
            if len(remembered) > ADDRESSES_REMEMBERED_MAX:
                del remembered[next(iter(remembered))]
        why = "; ".join(f"{dialed}: {failure.detail}" for dialed, failure in self._failures.items())
        if any(failure.reason is LeafCloseReason.REVOKED for failure in self._failures.values()):
            error = RequestError("not_allowed", f"this leaf was revoked ({why})", ENROLL_HINT)
        else:
            error = RequestError(
                "unavailable", f"this leaf reaches no member ({why})", CONNECT_HINT, retryable=True
            )
        self._shared.uplink_error = error


DIALER = FeatureState(LeafDialer)
