"""The release guard: tests that programs, data and clusters that rely on a released version keep working.

It does not cover DNS names, the options of Redis commands, or the fields of `INFO`, `/v1/overview` and server-sent
events. `bin/test tests/release --all-releases` goes beyond the newest release.
"""

VERSIONS = {
    "2d99dc6": "0.1.0",
    "a5f9300": "0.1.0",
    "66f572b": "0.2.0",
    "63cf05c": "0.3.0",
    "ab6a6e6": "0.4.0",
    "fc707a0": "0.5.0",
    "8e71333": "0.6.0",
    "82164ba": "1.0.0",
}
"""The version that each released commit reports."""

COMMITS = SCHEMA_3, SCHEMA_4, SCHEMA_5, SCHEMA_6, SCHEMA_7, PROTOCOL_8, PROTOCOL_9, VERSION_1_0 = tuple(
    VERSIONS
)
"""The released commits, oldest first. Each is named after the schema or protocol that it added, or its version."""

NEWEST = COMMITS[-1]


OLDEST_PEER = VERSION_1_0
"""The oldest release whose nodes, leaves and bridges run beside today's. Of earlier ones, only the data counts."""
