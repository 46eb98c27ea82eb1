"""Commands on one collection that two nodes accept during a partition, and what clients see once it has healed."""

from __future__ import annotations

from . import test_collection_rows
from .resp import Raw, parts
from .test_collection_rows import on_both, partitioned, run, sync

cluster, pair = test_collection_rows.cluster, test_collection_rows.pair

FAR_S = 4_000_000_000


def test_a_new_deadline_for_a_field_undoes_no_other_write(cluster, pair):
    """One node logs a user out or changes a token. The other node has not seen that, and extends the token."""
    a, b = pair
    changes = {
        "DEL {}": [],
        "HDEL {} token": ["anna"],
        "HSET {} token new": ["anna", "new"],
        "TYPE {}": ["anna", "old"],
    }
    refreshes = {f"HEXPIREAT {{}} {FAR_S} FIELDS 1 token": FAR_S, "HPERSIST {} FIELDS 1 token": -1}
    cases = {
        (change + refresh).replace(" ", "").replace("{}", ""): (change, refresh)
        for change in changes
        for refresh in refreshes
    }
    for key in cases:
        run(a, f"HSET {key} user anna token old", f"HEXPIRE {key} 3600 FIELDS 1 token")
    with partitioned(cluster, pair):
        run(a, *(change.format(key) for key, (change, _) in cases.items()))
        run(b, *(refresh.format(key) for key, (_, refresh) in cases.items()))
    for key, (change, refresh) in cases.items():
        assert on_both(pair, f"HVALS {key}") == changes[change], key
        if "old" in changes[change]:
            assert a("HEXPIRETIME", key, "FIELDS", 1, "token") == b"*1\r\n:%d\r\n" % refreshes[refresh]


def test_a_hash_that_is_created_with_a_field_deadline_is_reported(cluster, pair):
    """The other node receives only the renewed row, in one commit with the header."""
    a, b = pair
    with Raw(cluster[1][1]) as listener:
        listener.ask(("CONFIG", "SET", "notify-keyspace-events", "KA"), ("SUBSCRIBE", "__keyspace@0__:timed"))
        run(a, "MULTI", "HSET timed f 1", "HEXPIRE timed 3600 FIELDS 1 f", "EXEC")
        sync(pair)
        run(a, "DEL timed")
        assert parts(listener.answer())[2] == b"$4\r\nhset\r\n"
    run(b, "CONFIG SET notify-keyspace-events g")
