"""Keeps a migration that converts a column's values, and that runs in each database, from converting them twice.

A database that finds values changed together with their column's type names that conversion in every row version
that it sends, among the conflict ids in `RowBody.resolves`. A database that has yet to run the conversion pauses the
table at the first such version, so its own migration meets only unconverted values. Its triggers keep logging.
"""

import json
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ...client import PeernodeError
from ..versions import StoredVersions
from .backend import Backend, IncompatibleRow, SyncedTable
from .row_versions import body_of, decode_store_key, differences

CONVERTED = b"converted "
type Transaction = Callable[[bool], AbstractContextManager[None]]


class Conversion(NamedTuple):
    """A change of a column's declared type that has changed values. `number` counts those of the column."""

    column: str
    number: int
    old_type: str
    new_type: str


class UnknownConversion(PeernodeError):
    """A row version names a conversion that this database has not applied."""

    def __init__(self, table: str, conversion: Conversion) -> None:
        super().__init__(f"{table}: another database has converted {conversion.column}; start `sql sync`")
        self.table, self.conversion = table, conversion


@dataclass
class TypeHistory:
    """The conversions of one table: the latest that was `applied` to each column, and one that is `awaited`.

    `declared` has the column types as last synchronized. `is_copied` says whether the table's first copy has ended.
    """

    declared: dict[str, str] = field(default_factory=dict)
    applied: dict[str, Conversion] = field(default_factory=dict)
    awaited: Conversion | None = None
    is_copied: bool = False

    @classmethod
    def load(cls, state: dict[str, str], table: str) -> TypeHistory:
        declared, applied, awaited, is_copied = json.loads(
            state.get(f"conversions/{table}", "[{}, {}, null, false]")
        )
        applied = {column: Conversion(*fields) for column, fields in applied.items()}
        return cls(
            declared, applied, awaited and Conversion(*awaited), is_copied or f"due/{table}" not in state
        )

    def save(self, backend: Backend, table: str) -> None:
        backend.set_state(
            f"conversions/{table}", json.dumps([self.declared, self.applied, self.awaited, self.is_copied])
        )

    def annotations(self) -> tuple[bytes, ...]:
        return tuple(CONVERTED + json.dumps(conversion).encode() for conversion in self.applied.values())

    def check(self, table: str, stored: StoredVersions) -> None:
        """Raise UnknownConversion if a version of a row has passed a conversion that this database has not."""
        for note in (note for version in stored.versions for note in body_of(version).resolves):
            with suppress(ValueError, RecursionError):  # any client can write a note
                match note.startswith(CONVERTED) and json.loads(note.removeprefix(CONVERTED)):
                    case [str(name), int(number), str(old), str(new)] if number > self._number(name):
                        raise UnknownConversion(table, Conversion(name, number, old, new))

    def note_migration(self, backend: Backend, table: SyncedTable, transaction: Transaction) -> None:
        """Record the table's types, and a conversion of each column in which a value has changed with the type."""
        old, new = self.declared, table.declared
        converted = set[str]()
        retyped = {name for name in old.keys() & new.keys() if old[name] != new[name]}
        for store_keys in backend.recorded_keys(table.name) if retyped else ():
            with transaction(True):
                for store_key in store_keys:
                    converted |= _converted(backend, table, store_key, retyped - converted)
        for name in converted:
            self.applied[name] = Conversion(name, self._number(name) + 1, old[name], new[name])
        self.declared = new

    def settle(self, table: SyncedTable, *, accepts: bool = False) -> str:
        """Stop awaiting a conversion that this database has run, does not need, or `accepts` without running it.

        Returns why the table must still wait, or "". A column of the conversion's old type always waits.
        """
        if (awaited := self.awaited) is None:
            return ""
        local_type = table.declared.get(awaited.column, awaited.new_type)
        is_ready = accepts or not self.is_copied or self._number(awaited.column) >= awaited.number
        if local_type == awaited.new_type or (is_ready and local_type != awaited.old_type):
            self.applied[awaited.column], self.awaited = awaited, None
            return ""
        other = "change only its type" if local_type == awaited.old_type else "run `sql verify --repair`"
        return (
            f"{table.name}: another database has converted {awaited.column} from {awaited.old_type} to "
            f"{awaited.new_type}; run the same conversion here, or {other} and never convert it here"
        )

    def _number(self, column: str) -> int:
        return self.applied[column].number if column in self.applied else 0


def _converted(backend: Backend, table: SyncedTable, store_key: bytes, columns: set[str]) -> set[str]:
    """Return the `columns` in which a row has changed. 2.5 that now reads as 2.50 has not changed.

    An UPDATE that is not sent yet counts too. Its value was not logged, so it may have been converted since.
    """
    record, (_, key) = backend.get_record(store_key), decode_store_key(store_key) or ("", ())
    old, changed = {**(record.row or {}), **record.local_values}, set[str]()
    with suppress(IncompatibleRow):  # a value that the new type rejects has been converted
        if current := backend.read(table, key):
            changed = columns & differences(current, old).keys() & old.keys()
            if changed and (kept := backend.preview(table, key, {name: old[name] for name in changed})):
                changed &= differences(kept, current).keys()
    return changed
