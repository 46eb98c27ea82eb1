"""Recognizes a state database of `files` that an earlier release has written, by the facts that it lacks."""

import os
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path

HAS_GIT_RULES, HAS_VOLUMES = "has_git_rules", "has_volumes"
"""The facts that the bridge stores once it has applied its ignore rules, and once it has recorded its mounts."""


def may_have_ignored_other_paths(facts: Mapping[str, int], *, has_ignore_file: bool) -> bool:
    """Return whether the ignore file was last read by rules that differ from git's.

    A path that they ignored may have been deleted as a local change. Every missing path is therefore distrusted
    once, at the price that a file which was deleted while the bridge was down returns.
    """
    return has_ignore_file and HAS_GIT_RULES not in facts


def missing_paths(root: Path, paths: Iterable[bytes]) -> list[bytes]:
    return [path for path in paths if not os.path.lexists(root / os.fsdecode(path))]


def lacks_mounts(facts: Mapping[str, int]) -> bool:
    """Return whether the state does not list the mounts, so that any of its directories may have been one."""
    return HAS_VOLUMES not in facts


def lacks_sticky_bit(signature: tuple[int, ...] | None, mode: int) -> bool:
    """Return whether a directory was recorded without its sticky bit, and must therefore be read and sent again."""
    return bool(signature and stat.S_ISDIR(signature[0]) and signature[0] & ~mode & stat.S_ISVTX)
