"""Tests of the default memory target, and of the sizes that follow from a target."""

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import astuple, replace

from peernode.limits import CACHE_BYTES_MAX, MEMORY_BYTES_MIN
from peernode.memory_budget import FULL_BUDGET, budget_for, default_target
from peernode.protocol.config import CacheSizes
from peernode.system.memory import cgroup_limit_bytes

MIB, GIB = 1 << 20, 1 << 30
V1_UNLIMITED = 9223372036854771712
V1, V2 = "- cgroup cgroup rw,memory", "shared:9 - cgroup2 cgroup2 rw"


@pytest.mark.parametrize(
    ("cgroup", "root", "kind", "files", "expected"),
    [
        ("0::/a/b", "/", V2, {"a/b/memory.max": 5, "a/memory.max": "max", "c/memory.max": 1}, 5),
        ("0::/a/b", "/", V2, {"a/b/memory.max": "max", "a/memory.max": 7}, 7),
        ("0::/a", "/", V2, {"a/memory.max": 9, "a/memory.high": 6}, 6),
        ("0::/", "/", V2, {"memory.max": 4}, 4),
        ("0::/a", "/", V2, {"a/memory.max": "max", "a/memory.high": ""}, None),
        ("0::/../other", "/", V2, {"memory.max": 4}, None),
        (
            "4:cpu,memory:/a/b\n0::/",
            "/",
            V1,
            {"a/b/memory.limit_in_bytes": V1_UNLIMITED, "a/memory.limit_in_bytes": 3},
            3,
        ),
        ("4:memory:/docker/x:y", "/docker/x:y", V1, {"memory.limit_in_bytes": 8}, 8),
        ("4:memory:/a\n3:cpu:/b", "/", V1, {"b/memory.limit_in_bytes": 8}, None),
        ("4:memory:/a", "/b", V1, {"memory.limit_in_bytes": 8}, None),
    ],
)
def test_the_lowest_limit_above_the_process_counts(
    tmp_path: Path, cgroup, root, kind, files, expected
) -> None:
    """Both versions are read, with parents, `memory.high`, namespaces and partial mounts. Other cgroups are not."""
    (tmp_path / "cgroup").write_text(f"{cgroup}\n")
    mounts = f"20 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 20 0:26 {root} {tmp_path}/mount\\040point rw {kind}\n"
    (tmp_path / "mountinfo").write_text(mounts)
    for name, content in files.items():
        (file := tmp_path / "mount point" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{content}\n")
    assert cgroup_limit_bytes(tmp_path) == expected


def test_the_default_target(tmp_path: Path) -> None:
    """The stricter of the machine and the cgroup decides, but never prevents a start."""
    assert default_target(GIB, cgroup_limit_bytes(tmp_path / "no proc")) == 256 * MIB
    assert default_target(8 * GIB, V1_UNLIMITED) == 2 * GIB
    assert default_target(8 * GIB, 256 * MIB) == 128 * MIB
    assert default_target(8 * GIB, 100 * MIB) == default_target(128 * MIB, None) == MEMORY_BYTES_MIN


def test_an_ordinary_machine_gets_the_limits_and_a_small_one_less_of_each() -> None:
    """The simulators therefore run the core with the sizes of an ordinary machine."""
    ordinary, least = budget_for(default_target(4 * GIB, None)), budget_for(MEMORY_BYTES_MIN)
    assert replace(ordinary, target_bytes=FULL_BUDGET.target_bytes) == FULL_BUDGET
    assert (ordinary.core_caches, ordinary.entry_cache_bytes) == (CacheSizes(), CACHE_BYTES_MAX)
    small, full = ((*astuple(it)[:-1], *astuple(it.core_caches)) for it in (least, ordinary))
    assert all(0 < low < high for low, high in zip(small, full, strict=True))


BURST = """
from peernode.system.memory import release_large_blocks_when_freed, resident_bytes
{setup}
bytes(8 << 20)  # glibc raises its thresholds to this size, unless they are fixed
before = resident_bytes()
blocks = [b"x" * (1 << 20) for _ in range(12)]
del blocks
print(resident_bytes() - before)
"""


def test_freed_buffers_are_returned() -> None:
    """The allocator keeps the buffers of a burst by default, and returns them with the setting for small targets."""
    by_default, with_setting = (
        int(subprocess.check_output([sys.executable, "-c", BURST.format(setup=it)]))
        for it in ("", "release_large_blocks_when_freed()")
    )
    assert with_setting < MIB < by_default
