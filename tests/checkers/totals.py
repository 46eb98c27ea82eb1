"""Checks that transfers preserve the total: every snapshot must have the initial accounts and sum.

This is the check of Jepsen's "bank" workload. It needs no record of the transfers, so unknown outcomes do not
affect it, and it costs one addition per balance.
"""

from collections.abc import Mapping

import msgspec

from .history import History, Operation, Outcome, Snapshot


class WrongTotal(msgspec.Struct, frozen=True):
    """A snapshot with a wrong sum or a wrong set of accounts."""

    index: int
    """The snapshot's index in the history."""
    snapshot: Operation
    description: str

    def __str__(self) -> str:
        return f"T{self.index}: {self.description}: {self.snapshot}"


def check_totals(history: History, accounts: Mapping[str, int]) -> list[WrongTotal]:
    """Return the snapshots that disagree with the initial balances in `accounts`. Other actions are ignored."""
    return [
        WrongTotal(index, operation, description)
        for index, operation in enumerate(history)
        if operation.outcome is Outcome.OK
        and isinstance(operation.action, Snapshot)
        and (description := describe_mismatch(operation.action.amounts, accounts))
    ]


def describe_mismatch(amounts: Mapping[str, int], accounts: Mapping[str, int]) -> str:
    if amounts.keys() != accounts.keys():
        differing = ", ".join(sorted(amounts.keys() ^ accounts.keys()))
        return f"accounts that are not in both: {differing}"
    total, expected = sum(amounts.values()), sum(accounts.values())
    return f"the sum is {total}, not {expected}" if total != expected else ""
