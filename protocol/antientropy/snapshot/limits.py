"""The bounds of a snapshot transfer."""

BLOCK_BYTES_MAX = 512 * 1024
"""The size of the keys and values in one block. With up to 110 more bytes for each row, it fits a bulk response."""

BLOCK_ROWS_MAX = 4096
"""The most rows in one block."""

EARLY_SCRUB_STEPS_MAX = 8
"""How many scrub steps of about 10 ms may precede a block, so that the full store need not be hashed later."""

SNAPSHOT_FAILURES_MAX = 3
"""After this many consecutive attempts that brought no block, a replica is filled by ordinary sync sessions."""
