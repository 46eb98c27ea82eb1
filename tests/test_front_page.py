"""Checks what a newcomer reads first: the README, the help, the index of the manual and the changelog."""

import re
import tomllib
from pathlib import Path

import pytest

import peernode
from peernode.cli.root import HELP_SECTIONS, root

from .release import VERSIONS

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text()
DESCRIPTIONS = {
    "README": re.sub(r"\[|\]\(.*?\)", "", README.partition("\n## ")[0]),
    "help": root.help,
    "package": peernode.__doc__,
    "pyproject": tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["description"],
}


@pytest.mark.parametrize("place", DESCRIPTIONS)
def test_descriptions_name_the_same_daemon(place: str) -> None:
    """The README, the help and the package all introduce the daemon and its main parts in the same terms."""
    text = " ".join(str(DESCRIPTIONS[place]).split())
    terms = (
        "peer-to-peer gossip daemon in Python on trio",
        "last-write-wins",
        "TTL cache",
        "two-phase commit",
    )
    assert [term for term in terms if term not in text] == []


def test_help_lists_the_daemon_first() -> None:
    """The commands of the README's table come before those that are built on top of the daemon."""
    order = [name for section in HELP_SECTIONS.values() for name in section]
    daemon = re.findall(r"`bin/peernode (\w+) ", README)
    assert max(map(order.index, daemon)) < min(map(order.index, ("lock", "register", "files", "sql", "leaf")))


def test_readme_is_short() -> None:
    """The README has fewer than 9,400 bytes."""
    assert len(README.encode()) < 9400


def test_each_release_in_the_changelog_is_short() -> None:
    """Each release has at most 600 words, counted as `wc -w` does."""
    _, *releases = re.split(r"^(?=## )", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    assert len(releases) >= 6
    assert {words[1]: len(words) for words in map(str.split, releases) if len(words) > 600} == {}


def test_the_changelog_gives_the_commit_of_each_release() -> None:
    """The heading of every release in the release guard has one of its commits."""
    headings = re.findall(r"^## (\S+) \(.*`(\w{7})\w*`\)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert {version: commit for commit, version in VERSIONS.items()}.items() <= set(headings)


def test_index_lists_every_page() -> None:
    """The index links to every page of the manual. A recipe's further pages are linked from its first one."""
    docs = ROOT / "docs"
    linked = {docs / it for it in re.findall(r"\]\(([^)#]+)", (docs / "README.md").read_text())}
    pages = {*docs.glob("*.md"), *docs.glob("*/*.md"), *docs.glob("recipes/*/README.md")}
    assert pages - linked == {docs / "README.md"}
