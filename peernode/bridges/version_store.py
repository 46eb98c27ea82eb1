"""Batched reads and writes of file or row versions in a `manual` keyspace, which keeps concurrent writes as
siblings.
"""

import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from ..client import Client, Conflict, NotFound, PeernodeError
from ..limits import BRIDGE_BATCH_BYTES_MAX, BRIDGE_BATCH_KEYS_MAX
from ..text.grants import grant_warning
from .versions import ItemVersion, StoredVersions, unpack_version


class VersionWrite(NamedTuple):
    """A write of `version` to `key`, which supersedes the siblings covered by the causal `context`."""

    key: bytes
    version: ItemVersion
    context: str


class VersionStore:
    """Reads and writes the versions of files or table rows that `files` or `sql sync` keeps in one keyspace.

    Any client can write to the keyspace, so reads omit versions whose body fails `is_valid`. `pack` and `unpack`
    convert between versions and stored values. A store with a `prefix` is only for reading, and prepends that prefix
    to each key.
    """

    granted_prefix: str | None = None
    """The key prefix of the grant that is suggested when a leaf refuses a key. "" means the whole keyspace.

    With None, the daemon's own suggestion for that key is shown.
    """

    def __init__(
        self,
        node: Client,
        keyspace: str,
        is_valid: Callable[[Any], bool],
        pack: Callable[[ItemVersion], bytes] = attrgetter("packed"),
        unpack: Callable[[bytes], ItemVersion | None] = unpack_version,
        prefix: bytes = b"",
    ) -> None:
        self._pack = pack
        self._unpack = unpack
        self.prefix = prefix
        self._node = node
        self._keyspace = keyspace
        self._is_valid = is_valid

    def read(self, keys: Iterable[bytes]) -> dict[bytes, StoredVersions]:
        keys = list(keys)
        responses = self._node.call_many(
            ("kv.get", {"key": self.prefix + key, "keyspace": self._keyspace}) for key in keys
        )
        return {
            key: self._parse_response(key, response) for key, response in zip(keys, responses, strict=True)
        }

    def write(
        self, puts: Iterable[VersionWrite], refusals: dict[bytes, str] | None = None
    ) -> dict[bytes, str]:
        """Write versions in batches. Return, for each key, a causal context that covers its new version.

        A key with too many siblings is not written, and is missing from the result. With `refusals`, neither is a key
        outside the grants of a leaf, for which the reason is added there.
        """
        contexts: dict[bytes, str] = {}
        for items in batches(puts, self._pack):
            contexts |= self._write(items, refusals)
        return contexts

    def _write(self, items: list[dict[str, Any]], refusals: dict[bytes, str] | None) -> dict[bytes, str]:
        assert not self.prefix
        try:
            versions = self._node.call("kv.mput", items=items, keyspace=self._keyspace)["versions"]
        except PeernodeError as error:
            if refusals is not None and is_refusal_of_leaf(error):
                if len(items) == 1:
                    refusals[items[0]["key"]] = self._refusal_text(error, "write")
            elif not (isinstance(error, Conflict) and "key" in error.details):
                raise
            single_results = (self._write([item], refusals) for item in items if len(items) > 1)
            return {key: context for result in single_results for key, context in result.items()}
        return {item["key"]: version for item, version in zip(items, versions, strict=True)}

    def _parse_response(self, key: bytes, response: Any) -> StoredVersions:
        if isinstance(response, NotFound):
            return StoredVersions()
        if isinstance(response, Conflict) and response.context is not None:
            try:
                values = [
                    sibling["value"] or self._fetch_sibling(key, sibling["version"])
                    for sibling in response.siblings
                ]
            except NotFound:
                raise PeernodeError(
                    "a key's concurrent versions changed while they were being read", retryable=True
                ) from None
            versions = [self.parse(value) for value in values]
            contexts = {
                version.change: sibling["version"]
                for version, sibling in zip(versions, response.siblings, strict=True)
                if version
            }
            return StoredVersions(tuple(filter(None, versions)), response.context, sibling_contexts=contexts)
        if isinstance(response, PeernodeError):
            if is_refusal_of_leaf(response):
                return StoredVersions(doubt=self._refusal_text(response, "read"))
            raise response
        version = self.parse(response["value"])
        return StoredVersions((version,) if version else (), response["version"])

    def _refusal_text(self, error: PeernodeError, level: str) -> str:
        if not error.hint or self.granted_prefix is None:
            return f"{error.message}; hint: {error.hint}" if error.hint else error.message
        if level == "write":
            return (
                f"this site may only read the keyspace {self._keyspace!r}; restart the command with "
                "--receive-only, and undo the change with: peernode files verify --repair DIR"
            )
        prefix = os.fsdecode(self.prefix) or self.granted_prefix
        grant = f"read --keyspace {shlex.quote(self._keyspace)}"
        grant += f" --prefix {shlex.quote(prefix)}" if prefix else ""
        command = f"peernode user grant {error.details['leaf_of']} {grant}"
        command += "" if prefix else f"  {grant_warning('read')}"
        return f"this node is a leaf, and lacks the grant: {grant}; a member grants it with: {command}"

    def parse(self, value: bytes) -> ItemVersion | None:
        """Decode a value. Return None unless it is a valid version for this store."""
        version = self._unpack(value)
        return version if version and self._is_valid(version.body) else None

    def _fetch_sibling(self, key: bytes, version: str) -> bytes:
        response = self._node.call("kv.get", key=self.prefix + key, keyspace=self._keyspace, sibling=version)
        return bytes(response["value"])


def is_refusal_of_leaf(error: PeernodeError) -> bool:
    """Return whether the daemon is a leaf, and has refused a request that its members would refuse."""
    return error.code == "not_allowed" and "leaf_of" in error.details


def batches(
    puts: Iterable[VersionWrite], pack: Callable[[ItemVersion], bytes]
) -> Iterator[list[dict[str, Any]]]:
    items: list[dict[str, Any]] = []
    size = 0
    for key, version, context in puts:
        items.append({"key": key, "value": pack(version), "context": context})
        size += len(key) + len(items[-1]["value"]) + len(context)
        if size >= BRIDGE_BATCH_BYTES_MAX or len(items) >= BRIDGE_BATCH_KEYS_MAX:
            yield items
            items, size = [], 0
    if items:
        yield items
