"""The base of the daemon can be read without its features, and a client is loaded without the daemon.

The import contracts in pyproject.toml order the layers. These tests cover what they cannot see: imports under
`TYPE_CHECKING`, the features of the core, and what a process really loads.
"""

import ast
import re
import subprocess
import sys
from collections import defaultdict

import pytest

from .source_files import ROOT, assert_none, code_lines, imported, matching_nodes, python_files, violation

BASE = ("peernode/api", "peernode/runtime", "peernode/store", "peernode/net", "protocol")
COMPOSITION_ROOTS = ("protocol/wiring.py", "protocol/queries.py", "protocol/credentials.py")
"""The only modules of the base that may name a feature."""
ABOVE_THE_BASE = re.compile(r"peernode\.(protocol\.features|features|admin)(\..*)?")
API_LINES_MAX = 3500
"""Keeps `api/` short enough to be read as a whole. The methods of a new feature belong in `features/`."""
TUNNEL_MODULES_MAX = 150
"""A program that connects with a ticket pays for each module, in memory and in the time that it takes to start."""


@pytest.mark.slow
def test_the_base_imports_no_feature() -> None:
    """Apart from the composition roots, no module of the base imports a feature, not even for its types."""
    exempt = {*python_files("protocol/features"), *(ROOT / name for name in COMPOSITION_ROOTS)}
    assert_none(
        violation(path, line, name)
        for path in python_files(*BASE)
        if path not in exempt
        for name, line in imported(path, with_types=True)
        if ABOVE_THE_BASE.fullmatch(name)
    )


@pytest.mark.slow
def test_api_and_frontends_use_only_queries() -> None:
    """`api/` and `frontends/` read a store through its queries, and never through its components.

    `ShardStore` is the exception, because it is such a store, as its base class in `runtime/` is.
    """

    def is_bad(node: ast.AST) -> bool:
        return isinstance(node, ast.Attribute) and node.attr == "components"

    storeys = (f"peernode/{it}" for it in ("api", "features", "admin", "frontends"))
    shard_store = ROOT / "peernode/features/sharding/shard_store.py"
    assert_none(matching_nodes(is_bad, [path for path in python_files(*storeys) if path != shard_store]))


def test_the_base_has_no_directory_for_a_feature() -> None:
    """Neither `api/` nor `runtime/` has a directory for blobs, leaves or sharding."""
    assert_none(
        violation(path, 1, "move it to features/")
        for path in python_files("peernode/api", "peernode/runtime")
        if {"blobs", "leaves", "sharding"} & set(path.relative_to(ROOT).parts)
    )


def test_the_api_is_short() -> None:
    """`api/` has fewer than `API_LINES_MAX` lines of code."""
    assert sum(map(code_lines, python_files("peernode/api"))) < API_LINES_MAX


@pytest.mark.slow
def test_a_feature_keeps_its_own_limits() -> None:
    """No constant of `peernode/limits.py` is used by only one feature."""
    users = defaultdict(set)
    for path in python_files("peernode"):
        for name, _ in imported(path, with_types=True):
            if name.startswith("peernode.limits."):
                users[name].add(path.relative_to(ROOT).parts[1:3])
    own = [name for name, places in users.items() if len(places) == 1 and min(places)[0] == "features"]
    assert users and own == []


def test_the_tunnel_does_not_load_the_daemon() -> None:
    """A program that connects with a ticket loads few modules, and none of the frontends, the API or the runtime."""
    code = "import sys, peernode.client.tunnel.in_process; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    loaded = [name for name in done.stdout.split() if name.split(".")[0] == "peernode"]

    assert "peernode.client.tunnel.in_process" in loaded
    assert [name for name in loaded if re.match(r"peernode\.(frontends|api|runtime)\b", name)] == []
    assert len(loaded) < TUNNEL_MODULES_MAX
