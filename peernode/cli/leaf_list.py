"""Reads the list of leaves, which a member returns in pages."""

from __future__ import annotations

from collections.abc import Iterator

from ..client import Client
from ..text.leaves import Leaf


def all_leaves(node: Client) -> Iterator[Leaf]:
    after: str | None = ""
    while after is not None:
        page = node.call("leaf.list", after=after)
        yield from page["items"]
        after = page["next"]
