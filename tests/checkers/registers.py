"""Checks whether a register history is linearizable. Linearizability is local, so keys are checked separately.

The backtracking search is from Wing and Gong, "Testing and Verifying Concurrent Objects" (JPDC 1993): place next
any operation that began before every remaining one ended, and backtrack when stuck. Lowe, "Testing for
Linearizability" (CCPE 2017), adds memoization: the rest of the search depends only on the set of placed operations
and the register's value. Horn and Kroening, "Faster Linearizability Checking via P-Compositionality" (FORTE 2015),
add the partitioning by key, as in Porcupine.

Two rules of our own prune the search without missing any order:

- A read or a mismatched compare-and-set is placed as soon as it is eligible and matches the value. It changes
  nothing, so delaying it cannot enable another order.
- An operation with an unknown outcome is placed only immediately before an operation that needs it, directly or
  through other unknown operations. Anywhere else it could be moved later or omitted, because the next operation is
  valid without it and either ignores or replaces its value. A hundred timed-out writes that were never observed
  therefore cost nothing.

The problem is still NP-complete. Beyond a limit on visited states the result is `GaveUp`, never a guess.
"""

from collections.abc import Iterator
from itertools import count
from typing import assert_never

import msgspec

from .history import CompareAndSet, Delete, History, Operation, Outcome, Read, Value, Write, in_order

STATES_MAX = 200_000
"""The default search limit per key, which takes some seconds and about 100 MB to reach.

A typical history of 500 operations needs a few hundred states.
"""

RegisterAction = Read | Write | CompareAndSet
SearchState = tuple[int, Value]
"""A bitmask of the operations placed so far, and the register's value after them."""


class Linearizable(msgspec.Struct, frozen=True):
    """The history is linearizable. `states` is the number of search states visited."""

    states: int


class NotLinearizable(msgspec.Struct, frozen=True):
    """The history is not linearizable: no order of the operations on `key` gets past the end of `stuck`."""

    key: str
    prefix: History
    """The longest valid order found: all operations that ended before `stuck`, and possibly concurrent ones."""
    value: Value
    """The register's value after `prefix`."""
    stuck: Operation

    def __str__(self) -> str:
        lines = [f"{self.key}: {len(self.prefix)} operations can be put in an order:", *self.prefix]
        lines += [f"it then holds {msgspec.json.encode(self.value).decode()}, and no order has room for:"]
        return "\n".join(map(str, [*lines, self.stuck]))


class GaveUp(msgspec.Struct, frozen=True):
    """The search for `key` exceeded its state limit without a result."""

    key: str
    states: int


CheckResult = Linearizable | NotLinearizable | GaveUp


def check_registers(history: History, states_max: int = STATES_MAX) -> CheckResult:
    """Return the first violation of any key, else `GaveUp` if a key exceeds `states_max`, else `Linearizable`."""
    states, gave_up = 0, None
    for key, operations in by_key(in_order(history)).items():
        match Search(key, operations).run(states_max):
            case NotLinearizable() as violation:
                return violation
            case GaveUp() as result:
                gave_up = gave_up or result
            case Linearizable(visited):
                states += visited
    return gave_up or Linearizable(states)


def by_key(history: History) -> dict[str, list[Operation]]:
    """Group the operations by key. Raises `TypeError` if an action is not a register operation."""
    found: dict[str, list[Operation]] = {}
    for operation in history:
        found.setdefault(register_action(operation).key, []).append(operation)
    return found


class Search:
    """The search for a linearization of one register's operations.

    In bitmasks, successful operations come first, sorted by start time, followed by those with an unknown outcome.
    """

    def __init__(self, key: str, operations: list[Operation]) -> None:
        self.key = key
        succeeded = [operation for operation in operations if operation.outcome is Outcome.OK]
        self.operations = succeeded + [o for o in operations if o.outcome is Outcome.UNKNOWN]
        self.actions = [register_action(operation) for operation in self.operations]
        self.ok_count = len(succeeded)
        self.ok_mask = (1 << self.ok_count) - 1
        self.effects: dict[Value, dict[Write | CompareAndSet, list[int]]] = {}
        """Indexes of the unknown operations, by resulting value and then by action.

        Among identical actions, only the earliest unplaced one needs to be tried.
        """
        for index, action in enumerate(self.actions[self.ok_count :], self.ok_count):
            if not isinstance(action, Read):
                new = action.value if isinstance(action, Write) else action.new
                self.effects.setdefault(new, {}).setdefault(action, []).append(index)

    def run(self, states_max: int) -> CheckResult:
        start, placed = self._place_no_ops((0, None), ())
        came_by: dict[SearchState, tuple[SearchState | None, tuple[int, ...]]] = {start: (None, placed)}
        furthest, stuck_at, stack = -1, start, [start]
        while stack:
            state = stack.pop()
            if state[0] & self.ok_mask == self.ok_mask:
                return Linearizable(len(came_by))
            first_end = min(self.operations[index].end_ns for index in self._candidates(state[0]))
            if (first_end, state[0].bit_count()) > (furthest, stuck_at[0].bit_count()):
                furthest, stuck_at = first_end, state
            for next_state, placed in self._moves(state):
                if next_state not in came_by:
                    came_by[next_state] = (state, placed)
                    stack.append(next_state)
            if len(came_by) > states_max:
                return GaveUp(self.key, len(came_by))
        return self._violation(stuck_at, came_by)

    def _moves(self, state: SearchState) -> Iterator[tuple[SearchState, tuple[int, ...]]]:
        """Yield each successor state together with the operations placed to reach it.

        The operation that ends first is yielded last, so the depth-first search tries it first.
        """
        mask, value = state
        candidates = self._candidates(mask)
        before_ns = min(self.operations[index].end_ns for index in candidates)
        for index in sorted(candidates, key=lambda index: -self.operations[index].end_ns):
            for chain in self._chains_before(self.actions[index], mask, value, before_ns):
                placed = (*chain, index)
                yield self._place_no_ops(self._after(state, placed), placed)

    def _place_no_ops(
        self, state: SearchState, placed: tuple[int, ...]
    ) -> tuple[SearchState, tuple[int, ...]]:
        """Place every eligible operation that matches the register's value and does not change it."""
        mask, value = state
        while mask & self.ok_mask != self.ok_mask:
            no_ops = tuple(index for index in self._candidates(mask) if self._is_no_op(index, value))
            if not no_ops:
                break
            mask, placed = mask | sum(1 << index for index in no_ops), placed + no_ops
        return (mask, value), placed

    def _is_no_op(self, index: int, value: Value) -> bool:
        action = self.actions[index]
        return not isinstance(action, Write) and fits(action, value) and value_after(action, value) == value

    def _candidates(self, mask: int) -> list[int]:
        """Return the unplaced successful operations that began before any other such operation ended."""
        first_end: float = float("inf")
        found: list[int] = []
        for index in count((~mask & (mask + 1)).bit_length() - 1):
            if index >= self.ok_count or self.operations[index].begin_ns > first_end:
                break
            if not mask >> index & 1:
                found.append(index)
                first_end = min(first_end, self.operations[index].end_ns)
        return [index for index in found if self.operations[index].begin_ns <= first_end]

    def _chains_before(
        self, action: RegisterAction, mask: int, value: Value, before_ns: int
    ) -> Iterator[tuple[int, ...]]:
        """Yield the sequences of unknown operations that make `action` valid when placed just before it.

        The sequence is empty if `action` needs none.
        """
        match action:
            case Write():
                yield ()
            case Read(_, wanted) | CompareAndSet(_, wanted, _, True):
                yield from self._chains_to(wanted, mask, value, before_ns, (wanted,))
            case CompareAndSet(_, unwanted):
                for new in [value for value in self.effects if value != unwanted]:
                    for effect, index in self._unplaced_effects(new, mask, before_ns):
                        if fits(effect, value):
                            yield (index,)

    def _chains_to(
        self, wanted: Value, mask: int, value: Value, before_ns: int, seen: tuple[Value, ...]
    ) -> Iterator[tuple[int, ...]]:
        """Yield the sequences of unknown operations that lead from `value` to `wanted` without repeating a value."""
        if wanted == value:
            yield ()
            return
        for effect, index in self._unplaced_effects(wanted, mask, before_ns):
            if fits(effect, value):
                yield (index,)
            elif isinstance(effect, CompareAndSet) and effect.expected not in seen:
                visited = (*seen, effect.expected)
                for chain in self._chains_to(effect.expected, mask, value, before_ns, visited):
                    yield (*chain, index)

    def _unplaced_effects(
        self, new: Value, mask: int, before_ns: int
    ) -> Iterator[tuple[Write | CompareAndSet, int]]:
        for effect, indexes in self.effects.get(new, {}).items():
            index = next((index for index in indexes if not mask >> index & 1), None)
            if index is not None and self.operations[index].begin_ns <= before_ns:
                yield effect, index

    def _after(self, state: SearchState, placed: tuple[int, ...]) -> SearchState:
        mask, value = state
        for index in placed:
            mask |= 1 << index
            value = value_after(self.actions[index], value)
        return mask, value

    def _violation(
        self, state: SearchState, came_by: dict[SearchState, tuple[SearchState | None, tuple[int, ...]]]
    ) -> NotLinearizable:
        stuck = min(self._candidates(state[0]), key=lambda index: self.operations[index].end_ns)
        order: tuple[int, ...] = ()
        before: SearchState | None = state
        while before is not None:
            before, placed = came_by[before]
            order = placed + order
        prefix = tuple(self.operations[index] for index in order)
        return NotLinearizable(self.key, prefix, state[1], self.operations[stuck])


def register_action(operation: Operation) -> RegisterAction:
    """Return the normalized action: a delete writes None, and an unknown compare-and-set succeeds."""
    match operation.action:
        case Delete(key):
            return Write(key, None)
        case CompareAndSet(key, expected, new) if operation.outcome is Outcome.UNKNOWN:
            return CompareAndSet(key, expected, new, is_set=True)
        case Read() | Write() | CompareAndSet() as action:
            return action
        case _:
            raise TypeError(f"not of a register: {operation}")


def fits(action: RegisterAction, value: Value) -> bool:
    """Return whether `action` has its recorded result when the register holds `value`."""
    match action:
        case Write():
            return True
        case Read(_, seen):
            return seen == value
        case CompareAndSet(_, expected, _, is_set):
            return (expected == value) is is_set
    assert_never(action)


def value_after(action: RegisterAction, value: Value) -> Value:
    """Return the register's value after `action`, which must be valid for `value`."""
    match action:
        case Write(_, new) | CompareAndSet(_, _, new, True):
            return new
        case Read() | CompareAndSet():
            return value
    assert_never(action)
