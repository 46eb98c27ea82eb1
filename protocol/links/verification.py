"""Verifies incoming envelopes (version, cluster, order, author and signature) before their messages are handled."""

import msgspec

from ..config import Config
from ..errors import CloseReason, ProtocolViolation
from ..gossip import Gossip
from ..limits import MEMBERS_MAX, RECORD_BYTES_BURST_MAX, RECORD_BYTES_MAX, RECORD_BYTES_PER_S_MAX
from ..membership.membership import Membership
from ..membership.ring_messages import FailureReports
from ..types import Keys, NodeId, Payload
from ..wire.envelope import UnverifiedEnvelope, check_header, check_signature, read_header
from ..wire.nesting import is_too_deep
from ..wire.registry import GOSSIP_TYPES_FROM, MessageRegistry, MessageRoute, MessageStream
from .peer import PeerLink


class VerifiedEnvelope(msgspec.Struct, frozen=True):
    """A verified and decoded message, with its envelope and the registry entry (`route`) of its type."""

    route: MessageRoute
    envelope: UnverifiedEnvelope
    payload: Payload


class NestingTooDeep(Exception):
    """A relayed message is nested more than NESTING_MAX levels deep."""


class EnvelopeVerifier:
    """Verifies and decodes incoming envelopes. `run` is this node's current run id."""

    def __init__(
        self,
        config: Config,
        keys: Keys,
        run: int,
        registry: MessageRegistry,
        membership: Membership,
        gossip: Gossip,
    ) -> None:
        self._config = config
        self._keys = keys
        self._run = run
        self._registry = registry
        self._membership, self._gossip = membership, gossip
        self._record_quotas: dict[NodeId, tuple[float, float]] = {}
        """A token bucket for each author of membership records: (arrival time of its last record, bytes left at
        that time).
        """

    def verify(self, link: PeerLink, envelope: bytes, now_s: float) -> VerifiedEnvelope | None:
        """Verify an envelope and decode its message. Raises `ProtocolViolation` if it is invalid.

        Returns None if the message is to be ignored, such as a duplicate or one that is nested too deeply.
        Excessive nesting is not held against the peer, which may have relayed it for another node.
        """
        try:
            return self._verify(link, envelope, now_s)
        except NestingTooDeep:
            return None
        except ProtocolViolation as violation:
            if isinstance(violation.__context__, RecursionError):
                return None
            raise

    def _verify(self, link: PeerLink, envelope: bytes, now_s: float) -> VerifiedEnvelope | None:
        """Run the checks on an envelope in order of cost. The signature check is the most expensive."""
        unverified = self.read(envelope)
        header = unverified.header
        if header.type < GOSSIP_TYPES_FROM:
            link.check_version(header.v, self._config)
        check_header(unverified, self._keys.cluster_id)
        route = self._registry.find(header.type, link.established.version)
        if not self._is_new(link, unverified, route):
            return None
        verified = VerifiedEnvelope(route, unverified, self.check(unverified, route))
        is_record = route.stream is MessageStream.RECORD
        return (
            None
            if is_record and self._exceeds_record_quota(unverified.author, len(envelope), now_s)
            else verified
        )

    def read(self, envelope: bytes) -> UnverifiedEnvelope:
        """Decode the header of an envelope.

        This method and `check` depend only on the bytes, so a simulator can run them once for all nodes.
        """
        return read_header(envelope)

    def check(self, unverified: UnverifiedEnvelope, route: MessageRoute) -> Payload:
        """Verify the signature and decode the message. Raises `ProtocolViolation` or `NestingTooDeep`."""
        check_signature(unverified, self._keys)
        is_relayed = route.stream is not MessageStream.LINK
        if is_relayed and (is_too_deep(unverified.raw) or is_too_deep(unverified.envelope.body)):
            raise NestingTooDeep
        return self._registry.decode(route, unverified.header.payload)

    def _is_new(self, link: PeerLink, unverified: UnverifiedEnvelope, route: MessageRoute) -> bool:
        """Return whether a message is new, and therefore worth a signature check.

        Raises `ProtocolViolation` if the message is not allowed on this link.
        """
        header = unverified.header
        match route.stream:
            case MessageStream.LINK:
                link.check_order(unverified, bulk=route.bulk)
                return True
            case MessageStream.RECORD:
                if len(unverified.raw) > RECORD_BYTES_MAX:
                    raise ProtocolViolation(
                        CloseReason.TOO_LARGE,
                        f"a record of {len(unverified.raw)} bytes exceeds the size limit",
                    )
                if route.payload is FailureReports:
                    is_own = unverified.author == self._keys.node_id
                    return not is_own and not self._membership.ring_detector.is_known(
                        unverified.author, header.run, header.seq
                    )
                if unverified.author == self._keys.node_id:
                    return header.run > self._run
                table = self._membership.table
                if (
                    table.is_full
                    and unverified.author not in table.members
                    and unverified.author != link.peer
                ):
                    return False  # not a violation: the relaying peer has a different member table
                return not table.is_known(unverified.author, header.run, header.seq)
            case MessageStream.GOSSIP:
                if unverified.author != link.peer and not self._membership.is_member(unverified.author):
                    return False  # the author's record has not arrived yet; the message will be offered again
                return not self._gossip.check_duplicate(unverified.author, header.run, header.seq, link.id)

    def _exceeds_record_quota(self, author: NodeId, size: int, now_s: float) -> bool:
        """Charge a membership record to its author's byte rate limit, and return whether it exceeds the limit.

        A record that is dropped for this reason is sent again later.
        """
        last_s, bytes_left = self._record_quotas.get(author, (now_s, RECORD_BYTES_BURST_MAX))
        bytes_left = min(RECORD_BYTES_BURST_MAX, bytes_left + (now_s - last_s) * RECORD_BYTES_PER_S_MAX)
        self._record_quotas[author] = (now_s, bytes_left - size if size <= bytes_left else bytes_left)
        if len(self._record_quotas) > MEMBERS_MAX:
            del self._record_quotas[next(iter(self._record_quotas))]
        return size > bytes_left
