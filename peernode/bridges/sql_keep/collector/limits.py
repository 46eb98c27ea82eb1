"""The limits and intervals of a collector."""

NAME_BYTES_MAX = 200
"""The part of a keyspace's name after the prefix. With the longest suffix, it must fit into a file name."""
FILES_PER_COPY, FILES_SPARE = 12, 128
"""The descriptors that an idle copy holds, and those for the connections and the running transfers."""
TICK_S = 0.5
"""How often the main thread looks for copies whose turn is due. A change of a keyspace does not wait for this."""
SURVEY_RANGE_S, SURVEYED_PER_S = (2.0, 29.0), 30
"""How often the keyspaces are listed. Within that range, the daemon describes so many keyspaces a second."""
SWEEP_S, SWEPT_COPIES_MIN = 30.0, 20
"""The time within which the timestamps of all files are read, and the fewest copies for which one tick does that."""
AUDIT_INTERVAL_S = 600.0
"""How often some pages of each copy are compared with their checksums, its log is probed, and its history pruned."""
REST_RATIO = 10
"""A failed attempt or a search for a gap is not repeated before this multiple of its duration has passed."""
SLOW_TURN_S = 1.0
"""A copy whose turn has taken longer rests as long, and leaves the lane for small updates."""
SLOW_TURNS_NAMED = 3
"""After this many such turns in a row, a copy moves to the slow lane and is reported."""
LOCK_WAIT_S = 0.02
"""How long a turn waits for another program's lock on its file."""
SMALL_TRANSFER_BYTES = 16 << 20
"""A larger transfer, also one that only reads the file, runs only in the slow lane."""
RETRY_RANGE_S = 0.2, 30.0
"""The interval between the turns of a copy that is behind. It is a tenth of the time for which that has lasted."""
STALL_S = 30.0
"""How long a turn waits for the next page of a keyspace with failover, whose pages arrive after its head record."""
UNCHECKED_BYTES = 64 << 20
"""A larger copy or WAL grows only if it leaves as much free space as it takes, so one sender cannot fill the disk."""
PROBLEMS_DETAILED_MAX = 3
"""The copies whose problems `health` quotes. It names the others in one further problem."""
TROUBLED_BYTES_MAX, TROUBLED_CHARS_MAX = 48_000, 160
"""The names and problems of the troubled copies in the stored report, and the length of each copy's text."""
TURN_OVERDUE_S = 120.0
"""A copy has a problem if it has waited this long for the end of a turn."""
PAGE_BYTES_MAX, PAGE_COPIES_MAX = 200_000, 1000
"""One reply to `sql status`. It must fit into an event, and have fewer than `REPORT_VALUES_MAX` values."""
