"""The one place in which the frontends log users in and have their requests checked.

A connection holds a `Login`, or None if it names no user. None keeps the rights that its frontend gives, so a cluster
without users pays one comparison per request. A subscription is checked only when it starts: when a user loses a
grant or a credential ends, the affected connections are closed.
"""

import hmac
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

import trio
from msgspec.structs import replace

from peernode.protocol.access.directory import User
from peernode.protocol.access.rights import Permission, Rights
from peernode.protocol.access.rows import DEFAULT_USER, PASSWORD_PREFIX, CredentialKind, UserCredential
from peernode.protocol.errors import RequestError
from peernode.protocol.limits import KEY_BYTES_MAX
from peernode.protocol.types import NodeId, node_text

from ...limits import PASSWORD_CHARS_MAX, PASSWORD_EXPIRY_CHECK_S
from ..api import Api, FeatureState
from .audit import AuditLog
from .needs import grant_command, suggested_grant

WRONG_CREDENTIAL = RequestError(
    "not_allowed",
    "the user name or credential is wrong, has expired or was revoked",
    "on a node, create a new password with: peernode user password NAME",
    details=(("unauthenticated", True),),
)
GENERATED_PASSWORD = re.compile(PASSWORD_PREFIX + rb"[a-z2-7]{52}")
SURROUNDED_PASSWORD = replace(
    WRONG_CREDENTIAL,
    message="the password is wrong: it has extra text around it, such as quotes, a name or a line break",
    hint="send or save only the 56 characters that begin with pnp1",
)
LOGIN_FAILED = replace(
    WRONG_CREDENTIAL,
    message="the login of this connection has failed",
    hint="log in with a valid password, or open a new connection",
)
LOGIN_REQUIRED = replace(
    WRONG_CREDENTIAL,
    message="this node serves only clients that log in as a user (--require-user)",
    hint="give the client a password from `peernode user password NAME`, for example in PEERNODE_PASSWORD_FILE",
)


class ClientOrigin(NamedTuple):
    """Where a request comes from: its frontend (such as socket, ticket, leaf or redis) and its address or uid."""

    frontend: str
    address: str = ""


@dataclass(eq=False)
class Login:
    """A user's authenticated connection. `rights` follows the user's grants, and is empty after the login ends."""

    user: str
    credential: UserCredential
    origin: ClientOrigin
    rights: Rights
    end_reason: str = ""


class AccessControl:
    """Authenticates clients, decides on their requests, and closes the connections that have lost rights."""

    def __init__(self, api: Api) -> None:
        self._api, self._directory = api, api.node.users
        self.log = AuditLog(api.runtime)
        self.refusals: Counter[tuple[str, str]] = Counter()
        """The number of refused logins and requests, by frontend and reason."""
        self.logins: dict[Login, Callable[[], None]] = {}
        """The open logins, each with the function that closes its connection."""
        self._expiring: dict[Login, None] = {}
        """The logins whose credential has an expiry time."""
        self._checked_change_count: int | None = None

    def authenticate(
        self, password: bytes, origin: ClientOrigin, name: str = ""
    ) -> Login | RequestError | None:
        """Find the user with this password, who must be `name` if that is given.

        Returns None if the client has named no user, so that the frontend's shared password or token applies.
        """
        offered = UserCredential.of_password(password)
        name = "" if name == DEFAULT_USER else name  # Redis clients send it if they have only a password
        generated = GENERATED_PASSWORD.search(password, endpos=PASSWORD_CHARS_MAX)
        names_user = (
            name
            or generated
            or password.startswith(PASSWORD_PREFIX)
            or self._directory.has_seen_credential(offered.id)
        )
        if not (names_user or self._api.node.config.requires_user):
            return None
        if (error := self.check_available(origin)) is not None:
            return error
        user = self._directory.owner_of(offered.id)
        if user is None or name not in ("", user.name):
            refusal = self.refuse_login(origin, "wrong_password", name)
            return SURROUNDED_PASSWORD if generated and generated[0] != password else refusal
        stored = user.credentials[offered.id]
        if stored.kind is not CredentialKind.PASSWORD or not hmac.compare_digest(
            stored.digest, offered.digest
        ):
            return self.refuse_login(origin, "wrong_password", name)
        return self.log_in(user, stored, origin)

    def log_in(self, user: User, credential: UserCredential, origin: ClientOrigin) -> Login | RequestError:
        """Create the login of a client that has proved a credential. Pass it to `track` if it outlives this turn."""
        login = Login(user.name, credential, origin, user.rights)
        if self._end_reason(login):
            return self.refuse_login(origin, "expired", user.name)
        self.log.audit("audit.login", **_describe(login))
        return login

    def check_available(self, origin: ClientOrigin) -> RequestError | None:
        """Return an `unavailable` error if this node may lack a revocation, and so cannot log users in."""
        if (error := self._api.node.users_error) is not None:
            self.refusals[origin.frontend, "unavailable"] += 1
        return error

    def refuse_login(self, origin: ClientOrigin, why: str, name: str = "") -> RequestError:
        """Record a failed login, and return its error. `why` is a metric label, such as `no_password`."""
        self.refusals[origin.frontend, why] += 1
        # An unknown name may be a password that was typed into the wrong field.
        known_name = name if name == DEFAULT_USER or self._directory.user(name) is not None else ""
        self.log.audit(
            "audit.login_failed", user=known_name, frontend=origin.frontend, address=origin.address, why=why
        )
        return LOGIN_REQUIRED if why == "no_password" else WRONG_CREDENTIAL

    def check(self, login: Login, method: str, needs: Iterable[Permission] | None) -> RequestError | None:
        """Return the refusal of a user's request, or None if it is allowed. Without declared needs, it is refused."""
        if login.end_reason:
            return WRONG_CREDENTIAL
        missing = None if needs is None else login.rights.first_missing(needs)
        if needs is not None and missing is None:
            return None
        self.refusals[login.origin.frontend, "denied"] += 1
        text = f"the user {login.user} may not use {method}"
        if missing is None or not missing.is_grantable:
            self.log.audit("audit.denied", **_describe(login), method=method)
            hint = (
                "run it without a password on the node's socket, as root or as the user who runs the daemon"
            )
            return RequestError("not_allowed", f"{text}: no grant allows this request", hint)
        missing = replace(
            missing, keyspace=missing.keyspace[:KEY_BYTES_MAX], prefix=missing.prefix[:KEY_BYTES_MAX]
        )
        logged = self.redact(missing)
        key = logged.prefix.decode(errors="backslashreplace")
        self.log.audit("audit.denied", **_describe(login), method=method, needs=logged.arguments(), key=key)
        grant = suggested_grant(missing, login.user)
        return RequestError(
            "not_allowed", f"{text} without the grant: {grant.arguments()}", grant_command(grant, login.user)
        )

    def redact(self, permission: Permission) -> Permission:
        """Remove the key from a permission if a keyspace's placement keeps its keys off this member."""
        node = self._api.node
        placements = (
            definition.placement
            for definition in node.shards.placed.values()
            if definition.name == permission.keyspace
        )
        is_excluded = any(
            placement is not None and not placement.allows(node.record.tags) for placement in placements
        )
        return replace(permission, prefix=b"") if is_excluded else permission

    def track(self, login: Login, close: Callable[[], None]) -> None:
        """Keep a login's rights current until `untrack`, and call `close` as soon as it loses any."""
        if self._checked_change_count is None:
            self._checked_change_count = self._directory.change_count
            # First, or the frontends would send the notifications of the turn in which a login has ended.
            self._api.runtime.after_turn.insert(0, self._after_turn)
            self._api.runtime.start_task(self._close_expired)
        self.logins[login] = close
        self._note_expiry(login)

    def untrack(self, login: Login) -> None:
        self.logins.pop(login, None)
        self._expiring.pop(login, None)

    def _note_expiry(self, login: Login) -> None:
        if login.credential.expires_ms:
            self._expiring[login] = None

    def _after_turn(self) -> None:
        if self._checked_change_count != self._directory.change_count:
            self._checked_change_count = self._directory.change_count
            self._review(list(self.logins))

    async def _close_expired(self) -> None:
        while True:
            await trio.sleep(PASSWORD_EXPIRY_CHECK_S)
            time_ms = self._api.node.time_ms(self._api.now())
            self._review([login for login in self._expiring if login.credential.is_expired(time_ms)])

    def _review(self, logins: list[Login]) -> None:
        for login in logins:
            if reason := self._end_reason(login):
                login.rights, login.end_reason = Rights(), reason
            elif (user := self._directory.user(login.user)) is not None:
                login.rights, login.credential = user.rights, user.credentials[login.credential.id]
                self._note_expiry(login)
        # Closing a connection can run other requests, so all rights are withdrawn first.
        for login in logins:
            if login.end_reason and (close := self.logins.get(login)) is not None:
                self.untrack(login)
                self.log.audit("audit.closed", **_describe(login), why=login.end_reason)
                close()

    def _end_reason(self, login: Login) -> str:
        directory = self._directory
        if directory.damaged:
            return "the stored list of users is damaged"
        if (user := directory.user(login.user)) is None:
            return "the user was removed"
        if (
            directory.owner_of(login.credential.id) is not user
            or login.credential.ticket in directory.revoked
        ):
            return "the credential was revoked"
        if user.credentials[login.credential.id].is_expired(self._api.node.time_ms(self._api.now())):
            return "the password has expired"
        return (
            ""
            if login.rights is user.rights or login.rights.grants <= user.rights.grants
            else "a grant was removed"
        )


ACCESS = FeatureState(AccessControl)


def credential_text(credential: UserCredential) -> str:
    """Return the id of a credential as commands print and accept it."""
    return (
        node_text(NodeId(credential.id)) if credential.kind is CredentialKind.CLIENT else credential.id.hex()
    )


def _describe(login: Login) -> dict[str, str]:
    return {"user": login.user, "credential": credential_text(login.credential), **login.origin._asdict()}
