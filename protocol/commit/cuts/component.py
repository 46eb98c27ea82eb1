"""Serves cuts to clients: takes one on request, and then returns its pages."""

from collections.abc import Mapping
from functools import partial
from math import inf

from ...clock import ClusterTime
from ...core.component import Component, InputHandler
from ...core.effects import Reply
from ...core.turn import Turn
from ...errors import Outcome, RequestError
from ...inputs import Input
from ...keyspaces.definitions import LOCKS_KEYSPACE, KeyspaceDefinition
from ...membership.cluster_view import ClusterView
from ...replica.replica import Replica
from ...replica.store import Store
from ..request_handlers import Transactions
from .scan import CutPage, CutScan
from .taker import CutTaker, Obstacle

IDLE_MAX_S = 30.0
"""After this long without a request from its client, a cut gives way to that of another."""

CUT_IN_USE = RequestError("overloaded", "another backup or export is reading on this node", retryable=True)
STARTING = RequestError("overloaded", "this node has just started", retryable=True)
NO_CUT = RequestError("not_found", "this connection has no open cut, or has left it unread for too long")


class OpenCut(Input, frozen=True):
    """Take a cut for the client `owner`. Answered by `CutOpened` or `RequestError`.

    It has the keys with `prefix` of the keyspaces with voters: those in `names`, or if that is None, all that are not
    in `skipped`. It never has `locks`, whose renewals must not wait.
    """

    ref: object
    owner: object
    names: tuple[str, ...] | None = None
    skipped: tuple[str, ...] = ()
    prefix: bytes = b""
    may_hold: bool = True


class ReadCut(Input, frozen=True):
    """Read the next page of a client's cut. The last one closes it. Answered by `CutPage` or `RequestError`."""

    ref: object
    owner: object


class CloseCut(Input, frozen=True):
    owner: object


class CutOpened(Outcome, frozen=True):
    """The names of the keyspaces in the cut, and the reason for each wanted one that is left out."""

    names: list[str]
    left_out: dict[str, str]


class ClientCut:
    """A cut that is being taken, or that its client has last read at `read_s`."""

    def __init__(self, request: OpenCut) -> None:
        self.request = request
        self.names: dict[int, str] = {}
        self.scan: CutScan | None = None
        self.read_s = inf
        self.taker: CutTaker


class Cuts(Component):
    """Has one cut for clients that may hold the voters, and one for the others, who thus cannot delay a backup."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        time: ClusterTime,
        cluster: ClusterView,
        transactions: Transactions,
    ) -> None:
        self._replica, self._store = replica, store
        self._time, self._cluster = time, cluster
        self._transactions = transactions
        self._open: dict[bool, ClientCut] = {}

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {OpenCut: self._on_open, ReadCut: self._on_read, CloseCut: self._on_close}

    def end_turn(self, turn: Turn) -> None:
        for cut in self._open.values():
            if cut.scan is not None:
                cut.scan.preserve(turn)

    def _on_open(self, turn: Turn, request: OpenCut) -> None:
        self._on_close(turn, CloseCut(request.owner))
        other = self._open.get(request.may_hold)
        if not self._wanted(request):
            turn.emit(Reply(request.ref, CutOpened([], {})))
        elif other is not None and turn.now.mono_s < other.read_s + IDLE_MAX_S:
            turn.emit(Reply(request.ref, CUT_IN_USE))
        elif not self._transactions.try_start(turn):
            turn.emit(Reply(request.ref, STARTING))
        else:
            cut = self._open[request.may_hold] = ClientCut(request)
            cut.taker = CutTaker(
                self._transactions.commit.rounds,
                self._transactions.voter_sets,
                partial(self._keyspaces_of, cut),
                partial(self._pin, cut),
                partial(self._on_taken, cut),
                may_hold=request.may_hold,
            )
            cut.taker.begin(turn)

    def _wanted(self, request: OpenCut) -> dict[int, str]:
        keyspaces = self._replica.keyspaces
        names = request.names if request.names is not None else [each.name for each in keyspaces.all()]
        resolved = {name: keyspaces.resolve_local(name) for name in names if name not in request.skipped}
        return {
            keyspace.id: name
            for name, keyspace in resolved.items()
            if isinstance(keyspace, KeyspaceDefinition)
            and keyspaces.has_voters(keyspace.id)
            and keyspace.name != LOCKS_KEYSPACE
        }

    def _keyspaces_of(self, cut: ClientCut) -> set[int]:
        """Return the keyspaces that a cut must have now. A closed one has none, which ends its attempts."""
        wanted = self._wanted(cut.request) if cut in self._open.values() else {}
        cut.names |= wanted
        return set(wanted)

    def _pin(self, cut: ClientCut, keyspaces: set[int]) -> None:
        names = {keyspace: cut.names[keyspace] for keyspace in keyspaces}
        cut.scan = CutScan(self._replica, self._store, names, cut.request.prefix)

    def _on_taken(self, cut: ClientCut, turn: Turn) -> None:
        cut.read_s = turn.now.mono_s
        left_out = {
            cut.names[each]: self._explain(cut, each, why) for each, why in cut.taker.left_out.items()
        }
        if not (names := sorted(set(cut.names.values()) - left_out.keys())):
            self._open = {key: other for key, other in self._open.items() if other is not cut}
        turn.emit(Reply(cut.request.ref, CutOpened(names, left_out)))

    def _explain(self, cut: ClientCut, keyspace: int, obstacle: Obstacle) -> str:
        if obstacle == "busy" and cut.request.may_hold:
            return (
                "the writers of this or another keyspace could not pause for long enough; "
                "use a node near the voters, give transactions longer timeouts, and upgrade members that run 1.0"
            )
        if obstacle == "busy":
            return "it was never idle, and pausing its writers needs the grant: read --all-keyspaces"
        voter_sets = self._transactions.voter_sets
        voters = voter_sets.voters((keyspace, voter_sets.epoch(keyspace)))
        if old := [self._cluster.name_of(node) for node in voters if not self._transactions.can_report(node)]:
            return f"too few of its voters took part; upgrade {', '.join(sorted(old))} from peernode 1.0"
        return "this node could not catch up with a majority of its voters; see `peernode health`"

    def _on_read(self, turn: Turn, request: ReadCut) -> None:
        cut = next((cut for cut in self._open.values() if cut.request.owner is request.owner), None)
        if cut is None or cut.scan is None or cut.read_s == inf:
            turn.emit(Reply(request.ref, NO_CUT))
            return
        cut.read_s = turn.now.mono_s
        page = cut.scan.next_page(self._time.time_ms(turn.now))
        if not isinstance(page, CutPage) or page.is_last:
            del self._open[cut.request.may_hold]
        turn.emit(Reply(request.ref, page))

    def _on_close(self, turn: Turn, request: CloseCut) -> None:
        self._open = {key: cut for key, cut in self._open.items() if cut.request.owner is not request.owner}
