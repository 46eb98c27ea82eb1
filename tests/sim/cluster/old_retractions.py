"""Imitates the members of version 1.0, which retracted their entries with future timestamps."""

from collections.abc import Iterator
from contextlib import contextmanager

from pytest import MonkeyPatch

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.core.turn import Turn
from peernode.protocol.hybrid_clock import HybridClock
from peernode.protocol.recovery.clock_repair import ClockRepair
from peernode.protocol.store_wiring import StoreComponents
from peernode.protocol.ttl_mover import TtlMover
from peernode.protocol.wire.fields import COUNTER_MAX
from peernode.protocol.wiring import Components

from ..mutation import wrap


def retract(components: Components, turn: Turn, cutoff: int) -> None:
    """Retract and rewrite a member's entries after `cutoff`, and announce that."""
    _begin(components, turn, cutoff)
    _announce(components, turn)


@contextmanager
def old_members() -> Iterator[None]:
    """Let each member that starts meanwhile retract its entries when it finds that its clock was ahead."""
    stores, unannounced = {}, set()

    def build(original, store, /, *arguments, **keywords) -> None:
        original(store, *arguments, **keywords)
        stores[store.ttl_mover] = stores[store.clock_repair] = store

    def tick(original, mover, turn) -> None:
        was_judged, store = mover._fast_ms, stores.get(mover)
        original(mover, turn)
        if mover._fast_ms and not was_judged and store and not store.config.is_leaf:
            _begin(store, turn, store.time.time_ms(turn.now) << COUNTER_BITS)
            unannounced.add(store.clock_repair)

    def on_durable(original, repair, turn, commit_number) -> None:
        original(repair, turn, commit_number)
        if repair in unannounced and not repair._awaited_commit.is_pending:
            unannounced.remove(repair)
            _announce(stores[repair], turn)

    with MonkeyPatch.context() as patch:
        wrap(patch, StoreComponents, "__init__", build)
        highest = HybridClock.highest.fget
        patch.setattr(
            HybridClock, "highest", property(lambda it: highest(it) if it.time.is_following else it.reached)
        )
        wrap(patch, TtlMover, "tick", tick)
        wrap(patch, ClockRepair, "on_durable", on_durable)
        yield


def _begin(store: StoreComponents, turn: Turn, cutoff: int) -> None:
    store.clock.ahead, store.clock.last = store.clock.highest, cutoff
    store.clock_repair.begin(turn, cutoff, (COUNTER_MAX, 0))


def _announce(store: StoreComponents, turn: Turn) -> None:
    if isinstance(store, Components):
        store.membership.publish_record(turn, voided=store.clock_repair.cutoffs)
        store.sync_receiver.refetch(turn)
    else:
        store.on_new_retractions(turn)
