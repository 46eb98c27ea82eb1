"""Accepted differences between the current code and the releases, each with the reason why it is safe.

Each one is either outside the compatibility promise or the fix of an incorrect result.
"""

from . import VERSION_1_0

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
    "log events > entry.held_back: it is gone": "no entry waits for its timestamp any more",
    "log events > redis.no_scripts: it is gone": "every node has Lua, now that lupa has wheels for each Python",
    "log events > redis.hash_not_merged: it is gone": (
        "it reported a failed merge of packed hashes, which were written only while a member was older than 0.3"
    ),
}
"""Accepted incompatibilities and their reasons. A key is a line from `compatibility.py`, without "(since COMMIT)"."""

TESTS = {
    VERSION_1_0: {
        "tests/e2e/client/test_near_cache.py::test_cache_is_bypassed_if_the_daemon_lacks_tracking": (
            "it imitates a daemon of 0.x, which clients no longer serve"
        ),
        "tests/e2e/client/test_python_clients.py::test_responses_match_their_type_hints": (
            "it takes `peernode.Seen` from an undocumented module; today's test has the same promise"
        ),
        "tests/e2e/docs/test_readme.py::test_backup": (
            "`del` now also says on stderr that it has kept the value; today's test runs the same page"
        ),
        "tests/e2e/client/test_remote_clients.py::test_remote_client_tracks_membership_changes": (
            "its program calls the undocumented alias `connect_asyncio`; today's test has the same promise"
        ),
    },
}
"""For each release, the tests that are not replayed against the current code, with the reasons."""
