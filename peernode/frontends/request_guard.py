"""Authorizes client requests: against the grants of the logged-in user and then, on a leaf, the leaf's own grants."""

from collections.abc import Iterable

from peernode.protocol.access.rights import Permission
from peernode.protocol.errors import RequestError

from ..api.access.control import ACCESS, Login
from ..api.api import Api, FeatureState
from ..features.leaves.rules import LEAF_RULES


class RequestGuard:
    """Checks that a client has the permissions that its request requires (`needs`).

    If `needs` is None, the request is refused to every logged-in user. A member serves every client that has no
    login, so in that case a frontend does not have to compute `needs`.
    """

    def __init__(self, api: Api) -> None:
        self._api, self._leaf = api, LEAF_RULES.get(api)

    def check(
        self, login: Login | None, name: str, needs: Iterable[Permission] | None, params: object = None
    ) -> RequestError | None:
        """Return the refusal of a method, route or command, or None. A user's missing grant goes to the audit log.

        `params` are those of an RPC method, some of which a leaf refuses. Only a leaf's refusal can be retryable.
        """
        needs = self._repeatable(needs)
        if login is not None and (refusal := ACCESS.get(self._api).check(login, name, needs)) is not None:
            return refusal
        if self._leaf is None:
            return None
        if params is None:
            return self._leaf.check(name, needs or ())
        return self._leaf.check_call(name, params, needs)

    def allows(self, login: Login | None, name: str, needs: Iterable[Permission] | None) -> bool:
        """Return whether the grants of the login, and of the leaf, allow a request. A refusal is not audited."""
        needs = self._repeatable(needs)
        if login is not None and (needs is None or not all(map(login.rights.allows, needs))):
            return False
        return self._leaf is None or self._leaf.check(name, needs or ()) is None

    def _repeatable(self, needs: Iterable[Permission] | None) -> Iterable[Permission] | None:
        """Return `needs` as a list on a leaf, where it is checked twice: for the login, and for the leaf."""
        return needs if self._leaf is None or needs is None else list(needs)


REQUEST_GUARD = FeatureState(RequestGuard)
