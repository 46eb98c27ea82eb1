"""`InterruptedSwarm`: a site returns with a backlog after purges, and its sync sessions break at random frames.

At its last return, the site ends in the middle of a session. The others must then carry on without it. In half of the
runs it comes back after all. The limits of a session are lowered, so that every backlog exceeds them.

Besides the invariants in clients.py and those of `FloorSwarm`, these hold for the members that run:

- R4: they show the same keys.
- R5: their voters can be replaced, and they grant locks.
- R6: each satisfies the session and watch tokens of every other, but not a token that names a lost write.
- R7: every store is current.
- R8: few deleted keys with siblings keep their rows.
"""

import sys
from itertools import permutations, product

from pytest import MonkeyPatch

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.core.completeness import Completeness
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Assign, CreateKeyspace, SetVoters, Transact, WaitForHeads
from peernode.protocol.membership.table import MemberState
from peernode.protocol.outcomes import Done, KeyspaceCreated, VotersChanged

from ..cluster.checks import Violation, require
from ..floors.history import DATA, LOCKS
from ..floors.simulation import FloorSwarm
from .clients import MANUAL, PLAIN, PlainClients, watch_token

LAYOUTS = ("v v v n", "v v v n n", "v v n w")
LOWERED_LIMITS = {"TRANSFER_VALUES_MAX": 8, "SYNC_SCANNED_MAX": 24, "GC_ROWS_MAX": 8}
BACKLOG_KEYS = range(30, 60)
RECOVERY_S = 40.0
"""The time that the members get for each thing that must go on."""


class InterruptedSwarm(FloorSwarm):
    def __init__(self, seed):
        super().__init__(seed, LAYOUTS[seed % len(LAYOUTS)], faults_s=1e9, sync_rows_max=4, disk_stalls=0.0)
        self.plain = PlainClients(self)
        self.hub, self.site = self.rng.sample(self.full, 2)
        self.gone = None
        self._is_busy = True
        self._frames_left, self._on_last_frame = 0, None
        self._last_token = ()
        self._watch_tokens = []

    def run(self):
        try:
            with MonkeyPatch.context() as patch:
                lower_limits(patch)
                self._play()
        except AssertionError as error:
            raise Violation(f"{error}\nin {type(self).__name__} with seed {self.seed}") from error

    def _play(self):
        self.form()
        for name, policy in ((PLAIN, "lww"), (MANUAL, "manual")):
            self._insist(self.hub, lambda ref, it=(name, policy): CreateKeyspace(ref, *it), KeyspaceCreated)
        self.advance(1.0)
        self._repeat(0.4, lambda: self.clients.act(self.rng.choice(self.full), self.rng))
        self._repeat(0.4, lambda: self.plain.write(self.rng.choice(self.full), 1))
        self._repeat(0.3, lambda: self.plain.delete(self.rng.choice(self.full), 2))
        self._repeat(0.6, lambda: self.plain.change_manual_key(self.hub))
        self.advance(2.0)
        for action in (self._break_session, self._end_site)[self.rng.randrange(2) :]:
            self._stay_away_with_backlog()
            self._frames_left, self._on_last_frame = self.rng.randint(1, 50), action
            self.advance(self.rng.uniform(2.0, 4.0))
        self._end_site()
        self.advance(self.rng.uniform(0.0, 4.0))
        self._is_busy = False
        self._check_survivors()
        if self.seed // len(LAYOUTS) % 2:
            self._check_return()

    def _repeat(self, every_s, action):
        def again():
            if self._is_busy:
                action()
                self.at(self.rng.expovariate(1 / every_s), again)

        again()

    # Faults

    def _stay_away_with_backlog(self):
        """Cut the site off until the others have purged. It then reaches one member first, or all at once."""
        self._on_last_frame, paths = None, self.paths_of(self.site)
        self.boot(self.site)
        self.block(*paths)
        for pipe in list(self.site.pipes.values()):
            self.break_pipe(pipe, "cut")
        self.advance(2.5)
        for host in (self.site, self.hub):
            self.plain.write(host, self.rng.choice(BACKLOG_KEYS))
        self.advance(0.5)
        self.plain.delete(self.hub, 10)
        self.advance(self.rng.uniform(2.0, 4.0))
        first = self.rng.choice([it for it in self.full if it is not self.site]).name
        self.unblock(*(it for it in paths if first in it))
        self.at(self.rng.choice((0.0, 1.5)), lambda: self.unblock(*paths))
        self.until(lambda: any(it.up for it in self.site.pipes.values()), RECOVERY_S, "the site is not back")

    def _deliver(self, sender, pipe, bulk, *retry_s):
        super()._deliver(sender, pipe, bulk, *retry_s)
        receiver = self.hosts[pipe.other(sender)[0]]
        if bulk and receiver in self.full:
            self.plain.check_no_conflict(receiver)
        if bulk and pipe.up and self._on_last_frame and self.site.name in (sender, receiver.name):
            self._frames_left -= 1
            if self._frames_left == 0:
                self.stats["broken sessions"] += 1
                self._on_last_frame(pipe)

    def _break_session(self, pipe):
        """Reset the link, stall it, or kill one of its ends. The next session may break too."""
        host, kind = self.hosts[self.rng.choice(pipe.ends)[0]], self.rng.randrange(3)
        if kind == 0:
            self.break_pipe(pipe, "reset by the network")
        elif kind == 1:
            self.site.is_clogged = True
            self.at(self.rng.uniform(0.5, 3.0), lambda: setattr(self.site, "is_clogged", False))
        elif host.node is not None:
            self.crash(host, power=self.rng.random() < 0.7)
            self.at(self.rng.uniform(0.05, 1.5), lambda: self.boot(host))
        self._frames_left = self.rng.randint(1, 30)

    def _end_site(self, _pipe=None):
        if self.gone is None:
            self.gone, self._on_last_frame = self.site, None
            self.full.remove(self.site)
            self._watch_tokens = [watch_token(it) for it in self.full if it.node is not None]
            if self.site.node is not None:
                self._last_token = tuple(self.site.node.queries.root_store.token_heads)
                self.crash(self.site, power=self.rng.random() < 0.5)

    def boot(self, host, *seeds):
        if host is not self.gone:
            super().boot(host, *seeds)

    # Checks

    @property
    def running(self):
        return [it for it in self.hosts.values() if it is not self.gone]

    def _are_all_alive(self):
        pairs = permutations(self.running, 2)
        return all(self.views.state(one.name, other.name) is MemberState.ALIVE for one, other in pairs)

    def tombstones_on(self, host):
        if host is self.gone:
            return 0
        plain = self.hub.node.components.keyspaces.resolve(PLAIN).id
        in_plain = [it for it in host.disk.entries.values() if it.value is None and it.keyspace == plain]
        # Those of counters wait for an absent member, up to a limit: see kv/counters/stranded.py.
        counters = sum(it.key.startswith(b"c") for it in in_plain)
        waiting = min(counters, self.plan.tombstones_kept) if self.gone else 0
        return max(super().tombstones_on(host), len(in_plain) - waiting)  # each keyspace retains its own

    def _check_survivors(self):
        self.heal()
        voters = (*self.plan.witnesses, *(it.name for it in self.full))[:3]
        for keyspace in (DATA, LOCKS):
            self._insist(self.hub, lambda ref, it=keyspace: SetVoters(ref, it, voters), VotersChanged | Done)
        shown = self._check_running_members()
        lost = [
            it for it in self.plain.keys if self.plain.holders[it] and it not in shown | self.plain.doomed
        ]
        if lost and self._last_token:
            self.stats["lost writes"] += len(lost)
            outcome = self._request(self.hub, lambda ref: WaitForHeads(ref, self._last_token))
            require(isinstance(outcome, RequestError), f"R6: a token that names {lost[0]} is satisfied")

    def _check_return(self):
        self.gone = None
        self.full.append(self.site)
        self._check_running_members()

    def _check_running_members(self):
        self.settle()
        stores = [it.node.queries.root_store for it in self.full]
        self.until(
            lambda: all(it.completeness is Completeness.CURRENT for it in stores),
            RECOVERY_S,
            "R7: not current",
        )
        shown = self.plain.check_keys(self.full)
        for host in self.full:
            self._insist(host, lambda ref: Transact(ref, (), (Assign(LOCKS, b"probe", None),)), TxnCommitted)
        for issuer, host in permutations(self.full, 2):
            token = tuple(issuer.node.queries.root_store.token_heads)
            outcome = self._request(host, lambda ref, token=token: WaitForHeads(ref, token))
            require(isinstance(outcome, Done), f"R6: {host.name} fails the token of {issuer.name}: {outcome}")
        for token, host in product([*self._watch_tokens, *map(watch_token, self.full)], self.full):
            outcome = self._request(host, lambda ref, token=token: WaitForHeads(ref, token))
            require(isinstance(outcome, Done), f"R6: {host.name} cannot resume a watch: {outcome}")
        kept_max = 2 * self.plan.tombstones_kept
        self.until(
            lambda: all(len(self.plain.deleted_keys_with_rows(it)) <= kept_max for it in self.full),
            RECOVERY_S,
            "R8: deleted keys are not purged",
        )
        return shown

    def _request(self, host, make_input):
        outcomes = []
        self.handle(host, make_input(outcomes.append))
        self.until(lambda: outcomes, RECOVERY_S, "R5: a request is not answered")
        return outcomes[0]

    def _insist(self, host, make_input, expected):
        until_s = self.now + RECOVERY_S
        while not isinstance(outcome := self._request(host, make_input), expected):
            require(self.now < until_s, f"R5: {type(make_input(None)).__name__} keeps failing: {outcome}")
            self.advance(0.5)


def lower_limits(patch):
    """Lower each of `LOWERED_LIMITS` in every module of the core that has imported it."""
    modules = [it for name, it in sys.modules.items() if name.startswith("peernode.protocol.")]
    for name, value in LOWERED_LIMITS.items():
        users = [it for it in modules if name in vars(it)]
        assert users, f"there is no limit {name}"
        for module in users:
            patch.setattr(module, name, value)
