"""Opens the target of `kv export`, and marks it if the export fails, so that it cannot pass as whole."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from ..client import PeernodeError
from .formats.backup_file import encode_line
from .formats.directory import FAILED_EXPORT_FILE
from .formats.jsonl import FAILED_EXPORT, atomic_write
from .transfer_summary import TransferSummary


@contextmanager
def export_target(target: str, report: TransferSummary, *, force: bool) -> Iterator[BinaryIO | None]:
    """Yield the file to export to, or None for a directory. A failure in `report` marks either."""
    if target == "-" or is_jsonl_path(target):
        with (
            nullcontext(sys.stdout.buffer) if target == "-" else atomic_write(Path(target)) as file,
            marking_failure(report, lambda: file.write(encode_line(FAILED_EXPORT))),
        ):
            yield file
    else:
        check_directory(Path(target), force=force)
        flag_file = Path(target, FAILED_EXPORT_FILE)
        flag_file.unlink(missing_ok=True)
        with marking_failure(report, partial(flag_file.touch, 0o600, exist_ok=False)):
            yield None


@contextmanager
def marking_failure(report: TransferSummary, mark: Callable[[], object]) -> Iterator[None]:
    """Call `mark` if the block raises, or if `report` has a failure at its end."""
    try:
        yield
    except BaseException:
        with suppress(OSError):
            mark()
        raise
    if report.exit_code(strict=False):
        mark()


def is_jsonl_path(target: str) -> bool:
    path = Path(target)
    return path.suffix.lower() in (".jsonl", ".ndjson") and not path.is_dir()


def check_directory(root: Path, *, force: bool) -> None:
    """Raise PeernodeError unless `root` is absent, an empty directory, or any directory with `force`."""
    if not root.exists():
        return
    if not root.is_dir():
        raise PeernodeError(
            f"{root} exists and is not a directory",
            code="invalid",
            hint="export to a directory, or to a file whose name ends in .jsonl",
        )
    if not force and any(root.iterdir()):
        hint = "export to a new directory, or use --force to replace files of the same name"
        raise PeernodeError(f"{root} is not empty", code="invalid", hint=hint)
