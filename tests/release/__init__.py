"""The release guard: tests that programs, data and clusters that rely on a released version keep working."""

COMMITS = SCHEMA_3, SCHEMA_4, SCHEMA_5, SCHEMA_6 = "2d99dc6", "a5f9300", "66f572b", "63cf05c"
"""The released commits, oldest first. Each is named after the database schema that it writes."""

NEWEST = COMMITS[-1]

BEFORE_0_3 = (SCHEMA_3, SCHEMA_4, SCHEMA_5)
"""The releases without the journal, blobs, users and sharded keyspaces."""

VERSIONS = {SCHEMA_3: "0.1.0", SCHEMA_4: "0.1.0", SCHEMA_5: "0.2.0", SCHEMA_6: "0.3.0"}
"""The version that each released commit reports."""
