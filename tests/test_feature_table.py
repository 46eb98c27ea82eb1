"""Checks the table in tests/README.md that leads from each feature to its source and its tests."""

import re
from pathlib import Path

from .source_files import ROOT, python_files

GROUPS = (
    "peernode",
    "peernode/bridges",
    "peernode/features",
    "peernode/frontends",
    "protocol",
    "protocol/features",
)
"""The packages that hold several features, each of which has its own row."""


def paths_in(column: int, base: Path) -> list[Path]:
    table = (ROOT / "tests" / "README.md").read_text().partition("## Tests by feature")[2]
    rows = [line.strip("|").split("|") for line in table.splitlines() if line.startswith("|")]
    return [base / name for row in rows for name in re.findall("`(.+?)`", row[column])]


def test_every_package_has_a_row() -> None:
    """Each package is listed, or lies in a listed one. Listing a whole group does not count."""
    groups = {ROOT / group for group in GROUPS}
    packages = {path.parent for path in python_files("peernode", "protocol")}
    listed = set(paths_in(1, ROOT)) - groups
    assert {
        package for package in packages - groups if listed.isdisjoint((package, *package.parents))
    } == set()


def test_every_path_exists() -> None:
    """Each listed package has source files, and each listed path of tests has tests."""
    sources = {path.parent for path in python_files("peernode", "protocol")}
    tests = {each for path in python_files("tests") if path.match("test_*") for each in (path, *path.parents)}
    assert set(paths_in(1, ROOT)) - sources == set()
    assert set(paths_in(2, ROOT / "tests")) - tests == set()
