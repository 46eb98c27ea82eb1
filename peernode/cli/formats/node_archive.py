"""The file format of `peernode backup --identity`: a tar archive of a data directory.

    peernode-node.json    the `Manifest`
    node.key, ...         the files of the data directory, including store.sqlite and chunks/KEYSPACE/HASH
    incomplete            an empty file, present if data was missing or damaged
    SHA256                the checksum of the names, sizes and contents of all earlier files

The archive is written and read in one pass, so both ends can be pipes.
"""

import json
import os
import re
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import IO, BinaryIO, TypedDict, get_type_hints

from ...client import PeernodeError
from ...system.descriptors import sync_file
from .backup_file import GZIP_ERRORS

FORMAT = 1
MANIFEST = "peernode-node.json"
INCOMPLETE = "incomplete"
CHECKSUM = "SHA256"
DATABASE = "store.sqlite"
IDENTITY_FILES = ("chain.pem", "issuing.pem", "node.key")
OPTIONAL_FILES = ("cluster.key", "seeds", "others", "address", "from-secret", "losses", "losses.json")
CHUNK_NAME = re.compile("chunks/[0-9]{1,20}/[0-9a-f]{64}")
PIECE_BYTES = 1 << 20


class Manifest(TypedDict):
    """Describes the node that an archive was made of."""

    format: int
    name: str
    cluster_id: str
    made_ms: int
    address: str
    requires_user: bool


def is_node_archive(file: BinaryIO) -> bool:
    """Return whether a buffered stream begins with the name of the manifest, without consuming it."""
    with suppress(*GZIP_ERRORS):  # the reader of the stream reports them
        return bool(file.peek(tarfile.BLOCKSIZE).startswith(MANIFEST.encode()))  # type: ignore[attr-defined]
    return False


class ArchiveWriter:
    """Writes the manifest, the files that are added, and the checksum."""

    def __init__(self, file: BinaryIO, manifest: Manifest) -> None:
        self._file = file
        self._digest = sha256()
        self._made_s = manifest["made_ms"] // 1000
        self.size = 0
        self.add_bytes(MANIFEST, json.dumps(manifest).encode())

    def add_bytes(self, name: str, content: bytes) -> None:
        self._add(name, len(content), BytesIO(content))

    def add_file(self, name: str, path: Path) -> None:
        with path.open("rb") as content:
            self._add(name, os.fstat(content.fileno()).st_size, content)

    def finish(self) -> None:
        self.add_bytes(CHECKSUM, self._digest.hexdigest().encode())
        self._file.write(bytes(2 * tarfile.BLOCKSIZE))
        self._file.flush()

    def _add(self, name: str, size: int, content: BinaryIO) -> None:
        header = tarfile.TarInfo(name)
        header.size = size
        header.mode = 0o600
        header.mtime = self._made_s
        self._file.write(header.tobuf(tarfile.GNU_FORMAT))
        self._digest.update(label_of(header))
        while piece := content.read(PIECE_BYTES):
            self._digest.update(piece)
            self._file.write(piece)
        self._file.write(bytes(-size % tarfile.BLOCKSIZE))
        self.size += size


class ArchiveReader:
    """Reads the manifest of an archive, and then extracts it. Raises PeernodeError if it is damaged."""

    def __init__(self, source: str, file: BinaryIO) -> None:
        self._source, self._digest = source, sha256()
        self._members = members_of(file)
        with self._reporting_damage():
            header, content = next(self._members)
            self._digest.update(label_of(header) + (text := content.read(PIECE_BYTES)))
            self.manifest: Manifest = json.loads(text)
            if self.manifest["format"] != FORMAT:
                hint = "restore the backup with the version of peernode that created it"
                raise PeernodeError(f"{source} has an unknown format", code="invalid", hint=hint)
            if any(
                type(self.manifest[field]) is not kind for field, kind in get_type_hints(Manifest).items()
            ):
                raise ValueError("its manifest is invalid")

    def extract(self, directory: Path) -> None:
        """Write the files to an empty directory. If this raises, they are unverified and must not be used."""
        with self._reporting_damage():
            for header, content in self._members:
                if header.name == CHECKSUM:
                    if content.read(PIECE_BYTES) != self._digest.hexdigest().encode():
                        raise ValueError("its checksum does not match")
                    return
                self._extract_file(header, content, directory)
            raise ValueError("its end is missing")

    def _extract_file(self, header: tarfile.TarInfo, content: IO[bytes], directory: Path) -> None:
        is_known = header.name in (*IDENTITY_FILES, *OPTIONAL_FILES, DATABASE, INCOMPLETE)
        if not (is_known or CHUNK_NAME.fullmatch(header.name)):
            raise ValueError(f"it contains the unknown file {header.name!r}")
        for parent in reversed(Path(header.name).parents):
            (directory / parent).mkdir(0o700, exist_ok=True)
        (path := directory / header.name).touch(0o600)
        self._digest.update(label_of(header))
        with path.open("wb") as file:
            while piece := content.read(PIECE_BYTES):
                self._digest.update(piece)
                file.write(piece)
            file.flush()
            sync_file(file.fileno())

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        try:
            yield
        except (tarfile.TarError, ValueError, KeyError, TypeError, *GZIP_ERRORS) as error:
            text = f"nothing was restored: {self._source} is truncated or damaged: {error}"
            raise PeernodeError(text, code="invalid", hint="use another backup") from None


def members_of(file: BinaryIO) -> Iterator[tuple[tarfile.TarInfo, IO[bytes]]]:
    """Yield the header and the content of each file. Raises ValueError at a link, a directory or a device."""
    with tarfile.open(fileobj=file, mode="r|") as archive:
        for header in archive:
            if not header.isfile() or (content := archive.extractfile(header)) is None:
                raise ValueError(f"{header.name!r} is not a regular file")
            yield header, content


def label_of(header: tarfile.TarInfo) -> bytes:
    """Return the part of a header that the checksum covers."""
    return f"{header.name} {header.size}\n".encode()
