"""The limits and intervals of `sql keep DIR --receive-only`, which receives many databases."""

NAME_BYTES_MAX = 200
"""The most bytes of a keyspace's name after the prefix. With the longest suffix, it must fit into a file name."""
FILES_PER_COPY, FILES_SPARE = 12, 128
"""The file descriptors that an idle copy holds, and those reserved for connections and running transfers."""
TICK_S = 0.5
"""How often the main thread looks for copies that are due for an update.

A change of a keyspace does not wait for this.
"""
SURVEY_RANGE_S, SURVEYED_PER_S = (2.0, 29.0), 30
"""The bounds of the interval between two listings of the keyspaces, and the keyspaces per second that set it."""
SWEEP_S, SWEPT_COPIES_MIN = 30.0, 20
"""The time within which all copies' files are checked for outside changes, and the fewest files checked per tick."""
AUDIT_INTERVAL_S = 600.0
"""How often some pages of each copy are compared with their checksums, its log is probed, and its history pruned."""
REST_RATIO = 10
"""A failed update, or a search for missing log records, is not repeated before this multiple of its duration."""
SLOW_TURN_S = 1.0
"""An update that takes longer is slow. Its copy then waits as long again, and loses the priority of small updates."""
SLOW_TURNS_NAMED = 3
"""After this many slow updates in a row, a copy gets the lowest priority, and is reported as a problem."""
LOCK_WAIT_S = 0.02
"""How long the update of a copy waits for another program's lock on its file."""
SMALL_TRANSFER_BYTES = 16 << 20
"""A larger transfer, even one that only reads the file, runs only on the worker threads for slow updates."""
RETRY_RANGE_S = 0.2, 30.0
"""The bounds of the delay between attempts to update a copy that is behind. It is a tenth of how long it has been."""
STALL_S = 30.0
"""How long an update waits for the next page of a keyspace with failover, where pages may follow their version."""
UNCHECKED_BYTES = 64 << 20
"""A copy or WAL above this size grows only if it leaves as much space free, so no sender can fill the disk."""
PROBLEMS_DETAILED_MAX = 3
"""For how many copies `health` quotes the problems. It names the other copies in one further problem."""
TROUBLED_BYTES_MAX, TROUBLED_CHARS_MAX = 48_000, 160
"""The most bytes of the copies' problems in the stored status report, and the most characters for each copy."""
TURN_OVERDUE_S = 120.0
"""A copy is reported as behind if its update has been pending for this long."""
STOP_TURNS_S, STOP_CLOSING_S = 15.0, 45.0
"""How long a stop waits for the running updates, and then for all copies to close. systemd kills after 90 s."""
PAGE_BYTES_MAX, PAGE_COPIES_MAX = 200_000, 1000
"""The most bytes and copies in one reply to `sql status`.

It must fit into an event, and have fewer than `REPORT_VALUES_MAX` values.
"""
