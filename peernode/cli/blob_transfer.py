"""Copies keys that name blobs to and from JSON Lines, one chunk at a time. formats/jsonl.py describes the lines."""

import marshal
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from typing import IO, Protocol
lazy from tempfile import TemporaryFile

from ..client import Client, Conflict, Item, NewItem, PeernodeError
from ..client.blobs import STALL_S, BlobRef, Blobs, Upload, split_value
from ..client.bulk import put_batches
from ..client.calls.requests import RpcRequest, acks_wait_ms
from ..client.limits import TTL_MS_MAX
from ..client.transport.channel import Channel
from ..text.progress import ProgressBar
from .commands.conflicts import READ_ATTEMPTS_MAX, fetch_value
from .formats.directory import Skipped
from .formats.jsonl import BlobChunk, BlobKey, BlobValue, CollectionPart, encode_item
from .global_options import Context
from .output import printable
from .transfer_summary import TransferSummary


class KeyspaceSaver:
    """Writes the keys of one keyspace as lines. Those that name blobs come last.

    They wait in a temporary file until the scan is over. Otherwise a large blob would delay the scan, and keys
    that belong together, such as those of `sql keep`, would be read far apart in time.

    `time_ms` returns cluster time, if lines are to have absolute expiry times.
    """

    def __init__(
        self,
        context: Context,
        node: Client,
        keyspace: str | None,
        write: Callable[[bytes], object],
        report: TransferSummary,
        *,
        names_keyspace: bool = True,
        time_ms: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._context = context
        self._node = node
        self._keyspace = keyspace
        self._write = write
        self._report = report
        self._time_ms = time_ms
        self._line_keyspace = keyspace if names_keyspace else None
        self.stall_s = context.timeout_s if context.has_timeout else STALL_S
        self._spool: IO[bytes] | None = None
        self._deferred_count = 0

    def add(self, item: Item | CollectionPart | BlobKey, read_ms: float | None = None) -> None:
        """Write an item that was read at `read_ms`, or keep it for `finish` if it names blobs."""
        if isinstance(item, BlobKey):
            self._spool = self._spool or TemporaryFile()  # noqa: SIM115 - `close` closes it
            marshal.dump((tuple(item), read_ms), self._spool)
            self._deferred_count += 1
        else:
            self._add_line(item, read_ms)

    def add_exactly(self, item: Item | CollectionPart | BlobKey) -> None:
        """Write a key with its blobs now. A later value of the key is no substitute for one that cannot be read."""
        if isinstance(item, BlobKey):
            self._save_key(item, None, READ_ATTEMPTS_MAX)
        else:
            self._add_line(item, None)

    def finish(self) -> None:
        """Write the keys that name blobs. A value whose blob cannot be read is reported as a failure."""
        if self._spool is not None:
            self._spool.seek(0)
            for _ in range(self._deferred_count):
                fields, read_ms = marshal.load(self._spool)
                self._save_key(BlobKey(*fields), read_ms)

    def close(self) -> None:
        if self._spool is not None:
            self._spool.close()

    def _save_key(self, item: BlobKey, read_ms: float | None, attempt: int = 1) -> None:
        blobs, refs = Blobs(self._node, self._keyspace), (split_value(value)[0] for value in item.values)
        is_here = all(ref is None or blobs.state(ref).is_complete for ref in refs)
        if not is_here and self._save_if_replaced(item, attempt):
            return
        errors = self._save_values(item, read_ms)
        if len(errors) == len(item.values) and self._save_if_replaced(item, attempt):
            return
        for error in errors:
            self.stall_s = self._context.timeout_s  # more blobs may be missing, and the command fails anyway
            reason = f"its blob in the keyspace {self._keyspace or 'default'} cannot be read: {error.message}"
            self._report.skip(Skipped(item.key, reason, is_failure=True))

    def _save_if_replaced(self, item: BlobKey, attempt: int) -> bool:
        """Return whether the key was replaced or deleted after the scan, and if so, save what it holds now."""
        if attempt >= READ_ATTEMPTS_MAX:
            return False
        for current in fetch_value(self._node, item.key, self._keyspace, self._report):
            if not isinstance(current, BlobKey):
                self._add_line(current, self._time_ms())
            elif current.values == item.values:
                return False
            else:
                self._save_key(current, self._time_ms(), attempt + 1)
        return True

    def _save_values(self, item: BlobKey, read_ms: float | None) -> list[PeernodeError]:
        errors: list[PeernodeError] = []
        for index, value in enumerate(item.values):
            try:
                if (ref := split_value(value)[0]) is not None:
                    self._save_chunks(item, ref, read_ms)
            except PeernodeError as error:
                if error.code not in ("unavailable", "not_found", "invalid"):
                    raise
                errors.append(error)
            else:
                self._add_line(BlobValue(item.key, value, item.expires_in_ms, index > len(errors)), read_ms)
        return errors

    def _save_chunks(self, item: BlobKey, ref: BlobRef, read_ms: float | None) -> None:
        bytes_done = 0
        with (
            closing(Blobs(self._node, self._keyspace, stall_s=self.stall_s).read(ref)) as chunks,
            ProgressBar(printable(item.key), quiet=self._context.output.quiet) as bar,
        ):
            for number, data in enumerate(chunks, 1):
                self._add_line(BlobChunk(item.key, number, ref.size, data, item.expires_in_ms), read_ms)
                bytes_done += len(data)
                bar.update(bytes_done, ref.size)

    def _add_line(self, item: Item | CollectionPart | BlobChunk | BlobValue, read_ms: float | None) -> None:
        if (item.expires_in_ms or 0) > TTL_MS_MAX:
            # Such a line could not be loaded. The margin is for a cluster whose clock is behind this one's.
            item = item._replace(expires_in_ms=TTL_MS_MAX - TTL_MS_MAX // 100)
            if not isinstance(item, BlobChunk):
                self._report.skip(Skipped(item.key, "its TTL beyond 99 years; the key itself is saved"))
        self._write(encode_item(item, self._line_keyspace, read_ms))
        self._report.add_one(item)


class KeyInterceptor(Protocol):
    """Takes over the writing of some keys of a transfer.

    If `rolls_back` is set, the blobs of keys that exist already must be uploaded too.
    """

    rolls_back: bool

    def remaining(self, items: Iterable[NewItem]) -> Iterator[NewItem]:
        """Handle some of `items`, and yield the others, which the caller must write."""


class BlobLoader:
    """Uploads the blobs of one key, and writes its values. With `if_absent`, an existing key keeps its value."""

    def __init__(
        self,
        channel: Channel,
        key: bytes,
        keyspace: str | None,
        acks: int | None,
        *,
        if_absent: bool,
        interceptor: KeyInterceptor | None = None,
    ) -> None:
        self._channel = channel
        self._key = key
        self._keyspace = keyspace
        self._acks, self._if_absent = acks, if_absent
        self._interceptor, self._is_intercepted = interceptor, False
        self._rolls_back = interceptor is not None and interceptor.rolls_back
        self._existing = self._existing_values() if if_absent and not self._rolls_back else []
        self._open_upload = ExitStack()
        self._upload: Upload | None = None
        self._is_written = False

    def load(self, lines: Iterable[BlobChunk | BlobValue], report: TransferSummary) -> None:
        with self._open_upload:
            for line in lines:
                if isinstance(line, BlobChunk):
                    self._add_chunk(line)
                elif self._finish(line, report):
                    report.add_one(line)

    def _existing_values(self) -> list[bytes | None]:
        response = self._channel.call_raw(
            RpcRequest("kv.get", {"key": self._key, "keyspace": self._keyspace})
        )
        if isinstance(response, Conflict):
            return [sibling["value"] for sibling in response.siblings]
        # If the read fails, the conditional write decides whether the key exists.
        return [] if isinstance(response, PeernodeError) else [response["value"]]

    def _add_chunk(self, chunk: BlobChunk) -> None:
        if chunk.number == 1:
            self._begin(chunk.blob_size)
        if self._upload is not None:
            self._upload.add(chunk.data)

    def _begin(self, size: int) -> None:
        """Start an upload. For an existing key, do so only if it may name this blob, to replace lost chunks."""
        self._open_upload.close()
        self._upload = None
        refs = (split_value(value or b"")[0] for value in self._existing)
        if not self._existing or any(ref is not None and ref.size == size for ref in refs):
            blobs = Blobs(self._channel, self._keyspace)
            if reason := blobs.unsupported_reason():
                raise PeernodeError(
                    f"cannot store the blob of {printable(self._key)}: {reason}", code="invalid"
                )
            upload = blobs.upload(0 if self._existing else size, acks=self._acks)
            self._upload = self._open_upload.enter_context(upload)

    def _finish(self, line: BlobValue, report: TransferSummary) -> bool:
        """Complete the upload that belongs to a value, and return whether the value was written."""
        ref = split_value(line.value)[0]
        if ref is not None and not ref.size:
            self._begin(0)
        if ref is not None and self._upload is not None:
            self._upload.finish()
        items = [NewItem(line.key, line.value, line.expires_in_ms)]
        if self._interceptor and not line.is_sibling:
            self._is_intercepted = not list(self._interceptor.remaining(items))
        elif self._is_intercepted and self._rolls_back:
            report.skip(Skipped(line.key, "an earlier, conflicting version was left out"))
        if self._existing or self._is_intercepted:
            return False
        if line.is_sibling and self._is_written:
            return self._add_sibling(line, report)
        ((written, _),) = put_batches(
            self._channel, items, keyspace=self._keyspace, acks=self._acks, if_absent=self._if_absent
        )
        self._is_written = bool(written)
        return self._is_written

    def _add_sibling(self, line: BlobValue, report: TransferSummary) -> bool:
        """Write a value with an empty context, which supersedes no version. Only a manual keyspace allows that."""
        params = {"key": line.key, "value": line.value, "keyspace": self._keyspace, "context": ""}
        wait_ms = acks_wait_ms(self._channel.timeout_s, self._acks)
        try:
            self._channel.call(RpcRequest("kv.put", {**params, "acks": self._acks, "acks_wait_ms": wait_ms}))
        except PeernodeError as error:
            if error.code != "invalid":
                raise
            report.skip(Skipped(line.key, f"an earlier, conflicting version was left out: {error.message}"))
            return False
        return True
