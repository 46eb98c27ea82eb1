"""Accepted differences between the current code and the releases, each with the reason why it is safe.

Each one is either outside the compatibility promise or the fix of an incorrect result.
"""

LOSSES = {
    "answers > commands > keyspace create: primary > primary: was string, is null": (
        "the answer does not wait for the first lease; 1.0 also answers null if the lease is not stored yet"
    ),
    **dict.fromkeys(
        (
            f"import peernode > {name}: it is gone"
            for name in ("TrioClient", "TrioEvents", "TrioNotices", "TrioTransaction", "connect_asyncio")
        ),
        "an alias from 0.1 that the manual of 1.0 does not describe",
    ),
    "log events > redis.hash_not_merged: it is gone": (
        "it reported a failed merge of packed hashes, which were written only while a member was older than 0.3"
    ),
}
"""Accepted incompatibilities and their reasons. A key is a line from `compatibility.py`, without "(since COMMIT)"."""

TESTS: dict[str, dict[str, str]] = {}
"""For each release, the tests that are not replayed against the current code, with the reasons."""
