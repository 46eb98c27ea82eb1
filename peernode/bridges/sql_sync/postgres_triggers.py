"""Installs the PostgreSQL triggers that write the change log of `sql sync`, and notices gaps in their logging."""

import re
from collections.abc import Collection, Mapping
from hashlib import blake2b

from . import primary_key_changes
from .backend import Backend, SyncedTable, literal, quoted
from .postgres_session import PostgresSession

LOGGED_NAME = re.compile(r"SELECT '((?:[^']|'')+)', jsonb_build_array")
"""Finds the name under which the source of a trigger function logs its table."""

IS_NOT_BRIDGE = "current_setting('peernode.applying', true) IS DISTINCT FROM 'on'"
COLUMN_VERSIONS = """(SELECT string_agg(xmin::text, ',' ORDER BY attnum) FROM pg_attribute
WHERE attrelid = pg_class.oid AND attnum > 0)"""
"""An SQL expression that changes with every ALTER of a column.

It is needed because `ALTER ... TYPE ... USING` changes values without firing a trigger.
"""
TRIGGER_VERSIONS = """concat((SELECT string_agg(xmin::text, ',' ORDER BY tgname) FROM pg_trigger
WHERE tgrelid = pg_class.oid AND tgname IN ('_pn_rows', '_pn_truncate')),
CASE relpersistence WHEN 'u' THEN ' ' || pg_stat_get_bgwriter_stat_reset_time() END)"""
"""An SQL expression that changes when a change-log trigger is disabled, even if it is enabled again.

For an UNLOGGED table it also changes with crash recovery, which empties the table and resets the server's
statistics.
"""


class PostgresTriggers:
    """The change-log triggers of one database.

    `table_oids` has the oid of each table by its name in a statement. The backend adds to it as it describes tables.
    """

    def __init__(self, backend: Backend, session: PostgresSession, table_oids: Mapping[str, int]) -> None:
        self._backend = backend
        self._session = session
        self._table_oids = table_oids

    def install(self, tables: Collection[SyncedTable]) -> set[str]:
        """Install change-log triggers on exactly `tables`. Return the names of those that may have missed changes.

        Each trigger function is named after a hash of its body. It runs as its owner, so the application needs no
        privileges on the change log.
        """
        lacking = {table.name for table in tables if not self._has_logged_all(table)}
        for table in (table for table in tables if table.name in lacking):
            self._discard_partial_log(table)
        wanted = {
            f"_pn_log_{blake2b(self._trigger_body(table).encode(), digest_size=8).hexdigest()}": table
            for table in tables
        }
        existing = dict(
            self._backend.run(
                "SELECT proname, ARRAY(SELECT tgrelid FROM pg_trigger WHERE tgfoid = pg_proc.oid)"
                " FROM pg_proc WHERE proname ~ '^_pn_log_' AND pg_function_is_visible(oid)"
            )
        )
        kept = {
            name
            for name, table in wanted.items()
            if name in existing and table.name not in lacking and self._catalog_versions(table, "triggers")[0]
        }
        stale = [name for name in existing if name not in kept]
        self._session.await_transactions([oid for name in stale for oid in existing[name]], with_readers=True)
        new = [self._table_oids[table.sql] for name, table in wanted.items() if name not in kept]
        self._session.await_transactions(new, with_readers=False)
        for name in stale:
            self._backend.run(f"DROP FUNCTION {quoted(name)} CASCADE")
        for name, table in wanted.items():
            if name not in kept:
                self._create_triggers(name, table)
            self._backend.set_state(f"triggers/{table.name}", self._catalog_versions(table, "triggers")[1])
            before, now = self._catalog_versions(table, "types")
            if before not in (None, now):
                self._backend.set_state(
                    f"due/{table.name}", self._backend.state().get(f"due/{table.name}", "")
                )
            self._backend.set_state(f"types/{table.name}", now)
            self._backend.set_state(f"table/{table.name}", self.qualified(table.sql))
        return lacking

    def logged_names(self) -> dict[int, str]:
        """Return the name under which each table with triggers is logged, by its oid."""
        rows = self._backend.run(
            "SELECT tgrelid, prosrc FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid"
            " WHERE tgname = '_pn_rows' AND pg_function_is_visible(tgfoid)"
        )
        return {
            oid: match[1].replace("''", "'") for oid, source in rows if (match := LOGGED_NAME.search(source))
        }

    def qualified(self, name: str) -> str:
        """Return the name of a table with its schema."""
        sql = "SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid = to_regclass(?)"
        return str(self._backend.run(sql, name)[0][0])

    def _has_logged_all(self, table: SyncedTable) -> bool:
        """Return whether a table's triggers, of this version or an earlier one, have been enabled without a break."""
        ((enabled,),) = self._backend.run(
            "SELECT count(*) FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid WHERE tgrelid = ?"
            " AND tgname IN ('_pn_rows', '_pn_truncate') AND tgenabled IN ('O', 'A') AND strpos(prosrc, ?) > 0",
            self._table_oids[table.sql],
            self._backend.log_sql(table, "new", log=self.qualified("_pn_log")),
        )
        before, now = self._catalog_versions(table, "triggers")
        return enabled == 2 and before in (None, now)

    def _discard_partial_log(self, table: SyncedTable) -> None:
        """Treat the whole transaction that has disabled a table's triggers as unlogged.

        Otherwise the log lines of its TRUNCATE would make the rows of an old dump look like the application's writes.
        """
        self._backend.run(
            "DELETE FROM _pn_log WHERE tbl = ?"
            " AND xmin = (SELECT xmin FROM pg_trigger WHERE tgrelid = ? AND tgname = '_pn_rows')",
            table.name,
            self._table_oids[table.sql],
        )

    def _catalog_versions(self, table: SyncedTable, aspect: str) -> tuple[str | None, str]:
        """Return the catalog versions of a table's "triggers" or "types": the recorded ones, and the current ones."""
        versions = TRIGGER_VERSIONS if aspect == "triggers" else COLUMN_VERSIONS
        ((now,),) = self._backend.run(
            f"SELECT {versions} FROM pg_class WHERE oid = ?", self._table_oids[table.sql]
        )
        return self._backend.state().get(f"{aspect}/{table.name}"), now

    def _create_triggers(self, function: str, table: SyncedTable) -> None:
        self._backend.run(
            f"CREATE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER"
            f" SET search_path = pg_catalog, pg_temp SET datestyle = iso SET bytea_output = hex"
            f" AS {literal(self._trigger_body(table))}; COMMENT ON FUNCTION {function} IS {literal(table.sql)};"
            f"CREATE TRIGGER _pn_rows AFTER INSERT OR UPDATE OR DELETE ON {table.sql}"
            f" FOR EACH ROW WHEN ({IS_NOT_BRIDGE}) EXECUTE FUNCTION {function}();"
            f"CREATE TRIGGER _pn_truncate BEFORE TRUNCATE ON {table.sql} EXECUTE FUNCTION {function}()"
        )
        is_owner = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = ?"
        if self._backend.run(is_owner, self._table_oids[table.sql])[0][0]:
            # ALWAYS triggers also fire for bulk loaders and logical replication, which write in the replica role.
            self._backend.run(
                f"ALTER TABLE {table.sql} ENABLE ALWAYS TRIGGER _pn_rows, ENABLE ALWAYS TRIGGER _pn_truncate"
            )

    def _trigger_body(self, table: SyncedTable) -> str:
        log = self.qualified("_pn_log")
        move = primary_key_changes.record_move_sql(self._backend, table, self.qualified("_pn_moves"))
        old, new, each = (self._backend.log_sql(table, row, log=log) for row in ("old", "new", "it"))
        moved = " OR ".join(
            f"old.{table.columns[column]} IS DISTINCT FROM new.{table.columns[column]}"
            for column in table.key
        )
        return (
            f"BEGIN IF tg_op = 'TRUNCATE' THEN EXECUTE {literal(each)} || ' FROM ' || tg_relid::regclass || ' AS it';"
            f" RETURN NULL; END IF; IF tg_op != 'INSERT' AND ({moved}) THEN {old};"
            f" IF tg_op = 'UPDATE' THEN {move}; END IF; END IF;"
            f" IF tg_op != 'DELETE' THEN {new}; END IF; RETURN NULL; END"
        )
