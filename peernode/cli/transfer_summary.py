"""The summary that import, export, backup and restore print at the end: how much was transferred or skipped."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TextIO

from ..client import Item, NewItem
from ..client.blob_format import split_value
from ..text.json_bytes import as_json
from ..text.progress import size_text
from .formats.directory import Skipped
from .formats.jsonl import BlobChunk, BlobValue, CollectionPart, FileItem
from .output import Output, printable

LISTED_MAX = 10_000
"""The maximum number of skipped files or keys that are listed by name. Further ones are only counted."""

PATH_BYTES_MAX, REASON_CHARS_MAX = 2048, 512
"""Where a listed name and its reason are cut off. Both can quote megabytes of an invalid file."""

PREVIEW_KEYS_MAX = 5
"""How many keys a dry run lists as a preview."""


class TransferSummary:
    """Counts transferred and skipped keys, and prints a summary.

    `verb` labels the count in the output, such as "imported" or "backed_up".
    """

    def __init__(self, verb: str, *, dry_run: bool = False) -> None:
        self._verb = verb
        self._dry_run = dry_run
        self._started_s = time.monotonic()
        self.count = self.bytes = self._failures = self._skips = 0
        self._listed: list[Skipped] = []
        self._preview_keys: list[bytes] = []
        self.notes: list[str] = []
        """Messages about the transfer as a whole, such as dropped attributes or omitted keyspaces."""
        self.extra_fields: dict[str, object] = {}
        """Additional fields for the JSON summary."""
        self.history: Counter[str] | None = None
        """If the transfer keeps the values that it replaces: the sum of the daemon's counts."""

    def add(self, items: Iterable[NewItem | Item]) -> None:
        for item in items:
            self.count += 1
            self.bytes += len(item.value)
            if self._dry_run and self.count <= PREVIEW_KEYS_MAX:
                self._preview_keys.append(item.key)

    def add_part(self, part: CollectionPart, *, is_first: bool) -> None:
        """Count a part of a collection. Only the first part counts as a key."""
        self.add([NewItem(part.key, b"")] if is_first else [])
        self.bytes += sum(len(member.name) + len(member.value) for member in part.members)

    def add_one(self, item: Item | FileItem) -> None:
        if isinstance(item, CollectionPart):
            self.add_part(item, is_first=item.number == 1)
        elif isinstance(item, BlobValue):
            ref, rest = split_value(item.value)
            self.add([] if item.is_sibling else [NewItem(item.key, b"")])
            self.bytes += len(rest) + (ref.size if ref is not None else 0)
        elif not isinstance(item, BlobChunk):
            self.add([item])

    def skip(self, skipped: Skipped) -> None:
        self._skips += 1
        self._failures += skipped.is_failure
        if len(self._listed) < LISTED_MAX:
            path, reason, is_failure = skipped
            self._listed.append(Skipped(path[:PATH_BYTES_MAX], reason[:REASON_CHARS_MAX], is_failure))

    @contextmanager
    def printing_skipped(self, output: Output) -> Iterator[None]:
        """Print the skipped items when the `with` block exits, even if it raises."""
        try:
            yield
        finally:
            if not output.is_json:  # the JSON summary includes the skipped items
                self._print_skipped(output)

    def _print_skipped(self, output: Output) -> None:
        for path, reason, is_failure in self._listed:
            output.notice(f"{'failed' if is_failure else 'skipped'} {printable(path)}: {reason}")
        if (more := self._skips - len(self._listed)) > 0:
            output.notice(f"and {more} more")

    def show(self, output: Output, stream: TextIO) -> None:
        """Print the summary: to `stream` if the format is JSON, and otherwise as notices on stderr."""
        took_s = time.monotonic() - self._started_s
        if output.is_json:
            skipped = [{**as_json("path", path), "reason": reason} for path, reason, _ in self._listed]
            document = {
                self._verb: self.count,
                "bytes": self.bytes,
                "took_s": round(took_s, 3),
                "skipped": skipped,
                "skipped_total": self._skips,
                "failed": self._failures,
                "dry_run": self._dry_run,
                **self.extra_fields,
            }
            if self._dry_run:
                document["first"] = [as_json("key", key) for key in self._preview_keys]
            if self.notes:
                document["notes"] = self.notes
            output.document(document, stream)
            return
        if self._preview_keys:
            preview = ", ".join(map(printable, self._preview_keys))
            output.notice(f"keys: {preview}{', ...' if self.count > PREVIEW_KEYS_MAX else ''}")
        for note in self.notes:
            output.notice(note)
        message = "dry run: " if self._dry_run else ""
        message += (
            f"{self._verb.replace('_', ' ')} {self.count} key{'s' * (self.count != 1)}, "
            f"{size_text(self.bytes)}, in {took_s:.1f} s"
        )
        message += f"; skipped {self._skips - self._failures}" if self._skips > self._failures else ""
        message += f"; {self._failures} failed" if self._failures else ""
        output.notice(message)

    def exit_code(self, strict: bool) -> int:
        return 1 if self._failures or (strict and self._skips) else 0
