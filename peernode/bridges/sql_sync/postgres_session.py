"""The connection of `sql sync` to PostgreSQL: its transactions, and its claim to be the database's only bridge.

A pooler in transaction mode, such as PgBouncer, runs each transaction in any of its server sessions, which it shares
with the application (pgbouncer.org/features.html). Every setting is therefore local to a transaction. Prepared
statements and a session lock are used only on a direct connection. Behind a pooler, the claim is a lease in a table.
"""

import os
import re
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus

from ...client import PeernodeError
from ..main_loop import invalid_error
from .backend import quoted

SETTINGS = {
    "search_path": "DEFAULT",  # another client of the pooler may have changed it
    "client_min_messages": "error",
    "datestyle": "iso",
    "timezone": "'UTC'",
    "extra_float_digits": "3",
    "intervalstyle": "postgres",
    "bytea_output": "hex",
    "lock_timeout": "300",  # less than deadlock_timeout, so that the bridge gives way and the application does not
    "idle_in_transaction_session_timeout": "60000",  # a suspended bridge must not keep its locks
    "jit": "off",
    "row_security": "off",  # a query fails instead of omitting the rows that a policy hides
}
SET_LOCAL = "; ".join(f"SET LOCAL {name} TO {value}" for name, value in SETTINGS.items())
KEEPALIVES = "SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 5"
DRAIN_S, DRAIN_POLL_S = 0.3, 0.02
"""How long the transactions that use a table may take to end before its triggers are changed."""
PLACEHOLDER = re.compile(r"""("[^"]*"|'[^']*')|\?""")

ADVISORY_LOCK_KEY = 0x706565726E6F6465
"""The key of the PostgreSQL advisory lock that allows only one bridge per database."""
LEASE_S, RENEW_S = 10, 2.0
HOLDER = os.urandom(8).hex()
"""Identifies this process in the lease, so that it can reconnect without waiting for its own lease to expire."""
ALREADY_REPLICATING = "another peernode process is already replicating this database"


class MissingPrivilege(PeernodeError):
    """The database user lacks a privilege."""


class PostgresSession:
    """One connection, direct or through a pooler. Statements have `?` for their arguments."""

    def __init__(self, url: str) -> None:
        try:
            self._connection = psycopg.connect(
                url,
                autocommit=True,
                connect_timeout=5,
                client_encoding="utf8",
                cursor_factory=psycopg.RawCursor,
                prepare_threshold=None,
            )
        except psycopg.ProgrammingError:  # the error message would reveal the password
            raise invalid_error(
                "the PostgreSQL URL is not valid", "use the form postgresql://USER@HOST:PORT/DATABASE"
            ) from None
        self.user = quoted(self._connection.info.user)
        self._renewed_s: float | None = None
        # A pooler invents the process id that it announces, because it has to route cancel requests itself.
        self._is_pooled = self._execute("SELECT pg_backend_pid()") != [(self._connection.info.backend_pid,)]
        if not self._is_pooled:
            self._connection.prepare_threshold = 5

    @property
    def is_in_transaction(self) -> bool:
        return self._connection.info.transaction_status != TransactionStatus.IDLE

    def close(self) -> None:
        with suppress(psycopg.OperationalError):
            self._connection.rollback()  # otherwise a pooler has to discard its server session
        self._connection.close()

    def run(self, sql: str, *arguments: object) -> list[Any]:
        """Run a statement in the current transaction, or in a new one. Raises MissingPrivilege."""
        with self._transaction():
            return self._execute(sql, *arguments)

    def begin(self, isolation: str, tables: Collection[str], settings: str) -> None:
        """Begin a transaction with further settings, and lock these tables before it takes its snapshot.

        TRUNCATE and an ALTER TABLE that rewrites a table make it look empty to older snapshots
        (postgresql.org/docs/current/mvcc-caveats.html). The lock conflicts only with such statements.
        """
        if self._renewed_s is not None and time.monotonic() > self._renewed_s + RENEW_S:
            self._renew_lease()
        lock = f"LOCK TABLE {', '.join(tables)} IN ACCESS SHARE MODE" if tables else ""
        with self._rolling_back():
            try:
                self._execute(f"BEGIN ISOLATION LEVEL {isolation}; {SET_LOCAL}; {lock}")
            except (errors.UndefinedTable, errors.InvalidSchemaName, MissingPrivilege) as error:
                raise errors.SerializationFailure(str(error)) from None  # the tables are described again
            except errors.LockNotAvailable:
                text = f"a migration or LOCK TABLE holds an exclusive lock on {' or '.join(tables)}; let it finish"
                raise psycopg.OperationalError(text) from None
            if settings:
                self._execute(settings)

    def await_transactions(self, tables: list[int], *, with_readers: bool) -> None:
        """Wait briefly for the transactions now using `tables` to finish. Raises OperationalError on timeout.

        A statement waiting for a strong lock blocks all later statements, so it must not queue behind a long
        transaction.
        """
        sql = (
            "SELECT virtualtransaction, pid, relation::regclass::text FROM pg_locks WHERE relation = ANY (?::oid[])"
            " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
            " AND granted AND pid != pg_backend_pid() AND (? OR mode NOT IN ('AccessShareLock', 'RowShareLock'))"
            " AND mode != 'ShareUpdateExclusiveLock'"  # autovacuum gives way by itself
        )
        users = set(self.run(sql, tables, with_readers)) if tables else set()
        until_s = time.monotonic() + DRAIN_S
        while users:
            if time.monotonic() > until_s:
                _, pid, table = min(users)
                raise psycopg.OperationalError(
                    f"the triggers of {table} cannot be changed until the transaction of PostgreSQL's"
                    f" process {pid} ends; let it finish, or end it"
                )
            time.sleep(DRAIN_POLL_S)
            users &= set(self.run(sql, tables, with_readers))

    @contextmanager
    def claim(self) -> Iterator[None]:
        """Exclude other bridges from the database during the block. Raises OperationalError if one is running."""
        is_nested = self.is_in_transaction
        if self._is_pooled:
            self._renew_lease()
        else:
            self._lock_session()
        try:
            yield
        finally:
            if self._is_pooled and not is_nested:
                self._renewed_s = None
                with suppress(psycopg.Error, MissingPrivilege):  # then the lease expires
                    self._connection.rollback()
                    self.run("DELETE FROM _pn_lease WHERE holder = ?", HOLDER)

    def _lock_session(self) -> None:
        with self._transaction():
            # Check before locking too: the session lock would keep the lease holder from renewing.
            self._check_lease()
            self._execute(KEEPALIVES)
            try:  # the session of a bridge that has just ended may still be there
                self._execute(f"SELECT pg_advisory_lock({ADVISORY_LOCK_KEY})")
            except errors.LockNotAvailable:
                raise psycopg.OperationalError(ALREADY_REPLICATING) from None
            self._check_lease()

    def _renew_lease(self) -> None:
        """Acquire or extend the lease that excludes other bridges when connected through a pooler.

        A bridge that loses the lease without noticing is fenced off by the `turn` nonce in `_pn_state`, which every
        write transaction checks and replaces.
        """
        with self._transaction():
            if not self._execute(f"SELECT pg_try_advisory_xact_lock({ADVISORY_LOCK_KEY})")[0][0]:
                raise psycopg.OperationalError(ALREADY_REPLICATING)
            if not self._has_lease_table():
                self._execute("CREATE TABLE _pn_lease (holder text PRIMARY KEY, expires timestamptz)")
            self._check_lease()
            self._execute("DELETE FROM _pn_lease")
            self._execute(f"INSERT INTO _pn_lease VALUES (?, now() + interval '{LEASE_S} s')", HOLDER)
        self._renewed_s = time.monotonic()

    def _has_lease_table(self) -> bool:
        return bool(self._execute("SELECT to_regclass('_pn_lease')")[0][0])

    def _check_lease(self) -> None:
        others = "SELECT 1 FROM _pn_lease WHERE holder != ? AND expires > now()"
        if self._has_lease_table() and self._execute(others, HOLDER):
            raise psycopg.OperationalError(f"{ALREADY_REPLICATING}, or was killed less than {LEASE_S} s ago")

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Continue the current transaction, or run the block in a new one."""
        if self.is_in_transaction:
            yield
            return
        with self._rolling_back():
            self._execute(f"BEGIN ISOLATION LEVEL READ COMMITTED; {SET_LOCAL}")
            yield
            self._execute("COMMIT")

    @contextmanager
    def _rolling_back(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error, MissingPrivilege:
            with suppress(psycopg.OperationalError):
                self._connection.rollback()
            raise

    def _execute(self, sql: str, *arguments: object) -> list[Any]:
        numbers = iter(range(1, len(arguments) + 1))
        numbered = PLACEHOLDER.sub(lambda match: match[1] or f"${next(numbers)}", sql) if arguments else sql
        try:
            cursor = self._connection.execute(numbered.encode(), arguments or None)
        except errors.InsufficientPrivilege as error:
            grant = f"GRANT SET ON PARAMETER session_replication_role TO {self.user}"
            raise MissingPrivilege(
                f"PostgreSQL denied access: {error.diag.message_primary}",
                code="invalid",
                hint=f"{self.user} must own the tables, and a superuser must run: {grant}",
            ) from None
        return cursor.fetchall() if cursor.description else []
