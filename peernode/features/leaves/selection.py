"""Lists the leaves to which a request can be sent, with the users and tags by which it selects them."""

from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from peernode.protocol.features.leaves.link import SUMMARY_BYTES_MAX, KnownLeaf

from ...api.api import Api
from .listing import replaced_leaves
from .summary import decode_summary

CUT_TAGS_BYTES_MIN = SUMMARY_BYTES_MAX // 16
"""The encoded size up to which a leaf's tags are known to be complete, even if its status report was truncated.

Truncation shortens only the longest list in the report.
"""


def enrolled_leaves(api: Api) -> Iterator[tuple[KnownLeaf, str, Mapping[str, str] | None]]:
    """Yield each leaf that can still log in, with its user and its tags, which are None if they are not all known.

    The tags come from the leaf, unverified. The old identity of a replaced machine is left out.
    """
    leaves = api.node.known_leaves(api.now())
    counts = Counter(leaf.user for leaf in leaves)
    replaced = replaced_leaves(api, [leaf for leaf in leaves if counts[leaf.user] > 1])
    for leaf in leaves:
        if leaf.client not in replaced and (user := api.node.users.owner_of(leaf.client)) is not None:
            yield leaf, user.name, tags_in(leaf.summary)


def tags_in(encoded_summary: bytes) -> dict[str, str] | None:
    """Return the tags in a leaf's status report, or None if that is invalid or may lack some of them."""
    summary = decode_summary(encoded_summary)
    if summary is None or (summary.is_cut and len(msgspec.msgpack.encode(summary.tags)) > CUT_TAGS_BYTES_MIN):
        return None
    return summary.tags
