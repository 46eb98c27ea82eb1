"""Restores the keys of a `manual` keyspace for which a plain write is not enough: files, rows and conflicts."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from ..bridges.files.large.large_format import file_version_store
from ..bridges.saved_versions import SavedVersion, is_horizon, parse_saved
from ..bridges.sql_sync.row_versions import is_valid_body
from ..bridges.version_store import VersionStore, VersionWrite
from ..bridges.versions import ItemVersion, StoredVersions
from ..client import Client, Conflict, NewItem
from ..client.bulk import batches
from ..limits import BRIDGE_BATCH_KEYS_MAX
from .commands.import_export import store_info
from .formats.directory import Skipped
from .formats.jsonl import BlobValue
from .restore_selection import Selection
from .transfer_summary import TransferSummary


class ManualRestore:
    """Restores the files, rows and conflicting keys of one `manual` keyspace, and leaves other keys to the caller.

    Files and rows are rolled back only if `selection` names the keyspace. `withheld` counts those that were left
    unchanged for that reason, and `settled` counts the keys that need no restore. `made_ms` is the time of the
    backup, if it is known.
    """

    def __init__(
        self,
        node: Client,
        keyspace: str,
        selection: Selection,
        report: TransferSummary,
        time_ms: Callable[[], float],
        made_ms: int | None,
        *,
        overwrite: bool,
    ) -> None:
        self._node = node
        self._keyspace = keyspace
        self._selection = selection
        self._report = report
        self._time_ms = time_ms
        self._made_ms = made_ms
        self._overwrite = overwrite
        self._files = file_version_store(node, keyspace)
        self._rows = VersionStore(node, keyspace, is_valid_body)
        self._horizons = VersionStore(node, keyspace, lambda body: body is None)
        self._name = store_info(node)["name"]
        self.rolls_back = selection.keyspace is not None
        self.withheld = self.settled = self.failed = 0

    def remaining(self, items: Iterable[NewItem]) -> Iterator[NewItem]:
        """Restore the files, rows and conflicting keys among `items`, and yield the others for a plain write.

        The blobs that the items name must have been uploaded.
        """
        for batch in batches(items):
            saved = {item: parse_saved(item.key, item.value) for item in batch.items}
            yield from self._restore_others([item for item, version in saved.items() if not version])
            yield from self._restore_versions(
                self._files, {k: v for k, v in saved.items() if v and not v.table}
            )
            yield from self._restore_versions(self._rows, {k: v for k, v in saved.items() if v and v.table})

    def _restore_others(self, items: list[NewItem]) -> Iterator[NewItem]:
        """Handle the items that are neither files nor rows, and yield those that need only a plain write.

        With --overwrite, a key in conflict is written with its context, because a plain write would be refused. A
        bridge's existing horizon key is never replaced, because the horizon must not move back.
        """
        reads = (("kv.get", {"key": item.key, "keyspace": self._keyspace}) for item in items)
        for item, response in zip(items, self._node.call_many(reads), strict=True):
            if is_horizon(item.key, item.value) and isinstance(response, dict | Conflict):
                self.settled += 1
            elif self._overwrite and isinstance(response, Conflict):
                self._node.call(
                    "kv.put",
                    key=item.key,
                    value=item.value,
                    keyspace=self._keyspace,
                    context=response.context,
                )
                self._count(item)
            else:
                yield item

    def _restore_versions(self, store: VersionStore, saved: dict[NewItem, SavedVersion]) -> Iterator[NewItem]:
        stored = store.read(item.key for item in saved)
        horizons = self._horizons.read({version.horizon_key for version in saved.values()})
        writes: dict[NewItem, VersionWrite] = {}
        for item, saved_version in saved.items():
            now = stored[saved_version.key]
            is_new = not now.context and not self._may_be_forgotten(
                saved_version, horizons[saved_version.horizon_key]
            )
            if is_new and (saved_version.is_delete or not self.rolls_back):
                yield item
            elif version := self._version_to_write(saved_version, now):
                writes[item] = VersionWrite(saved_version.key, version, now.context)
        written = store.write(writes.values())
        for item in writes:
            if item.key in written:
                self._count(item)
            else:
                self._fail(item.key, "it has too many concurrent versions; repeat the restore")

    def _may_be_forgotten(self, saved: SavedVersion, horizon: StoredVersions) -> bool:
        return any(version.at_ms >= (self._made_ms or saved.version.at_ms) for version in horizon.versions)

    def _version_to_write(self, saved: SavedVersion, stored: StoredVersions) -> ItemVersion | None:
        """Return the version to write in order to restore `saved`, or None if the key is left unchanged."""
        current = saved.current(stored)
        is_missing = current is None or current.is_delete
        is_later = current and stored.is_before(saved.version.change, saved.version.past)
        if self._overwrite and is_later and not self.rolls_back:
            return saved.version
        if saved.is_delete or (current and len(stored.current) == 1 and saved.has_content_of(current)):
            self.settled += 1
        elif not self.rolls_back:
            self.withheld += 1
        elif current and current.is_directory and self._selection.is_parent(saved.key):
            self.settled += 1
        elif not (is_missing or self._overwrite):
            return None
        elif current and current.is_directory and not saved.is_directory and self._has_files(saved.key):
            self._fail(saved.key, "it is now a directory with files; move that away, and repeat the restore")
        else:
            return saved.as_successor(stored, self._name, int(self._time_ms()))
        return None

    def _has_files(self, directory: bytes) -> bool:
        keys = (item.key for item in self._node.scan(directory + b"/", keyspace=self._keyspace))
        while stored := self._files.read(islice(keys, BRIDGE_BATCH_KEYS_MAX)):
            if any(
                not SavedVersion(key, version).is_delete for key in stored for version in stored[key].current
            ):
                return True
        return False

    def _count(self, item: NewItem) -> None:
        """Count a restored key, including the size of the blob that it may name."""
        self._report.add_one(BlobValue(item.key, item.value, None, is_sibling=False))

    def _fail(self, key: bytes, reason: str) -> None:
        self.failed += 1
        self._report.skip(Skipped(key, reason, is_failure=True))
