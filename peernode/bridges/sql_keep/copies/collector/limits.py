"""The limits and intervals of `sql keep DIR --receive-only`, which receives many databases."""

NAME_BYTES_MAX = 200
"""The most bytes of a keyspace's name after the prefix. With the longest suffix, it must fit into a file name."""
FILES_PER_COPY, FILES_SPARE = 12, 128
"""The file descriptors that an idle copy holds, and those reserved for connections and running transfers."""
TICK_S, IDLE_TICK_S = 0.5, 2.0
"""How often the main thread looks for copies that are due for an update, and how often while none is.

A change of a keyspace does not wait for this.
"""
SURVEY_RANGE_S, SURVEYED_PER_S = (2.0, 29.0), 30
"""The shortest and longest interval between two listings of the keyspaces, and the rate that determines it.

Within those bounds, the interval in seconds is the number of keyspaces divided by `SURVEYED_PER_S`.
"""
SWEEP_S, SWEPT_COPIES_MIN = 30.0, 20
"""The time within which all copies' files are checked for outside changes, and the fewest files checked per tick."""
AUDIT_INTERVAL_S = 600.0
"""The interval between two rounds of maintenance on each database copy.

A round verifies some pages against their checksums, checks the sender's log for missing records, and prunes the
copy's undo log.
"""
REST_RATIO = 10
"""The delay before repeating a failed update or a search for missing log records, as a multiple of its duration.

The delay of an update is limited by `RETRY_RANGE_S`, and does not apply if its keyspace changes.
"""
CHECK_WAIT_S, CHECK_REST_S_MAX = 0.1, 10.0
"""How long a check for damage waits for an update of its copy, and the longest pause before the next copy's check.

Otherwise the pause is as long as the check took, so that the checks of many copies use at most half a core.
"""
CHECK_ROUND_S = 5.0
"""How long the checks follow one order of the copies that are due, before that order is determined again."""
SLOW_TURN_S = 1.0
"""The duration above which an update of a database copy counts as slow.

The copy then waits as long as the update took, up to the longest delay in `RETRY_RANGE_S`, and loses the priority of
small updates.
"""
SLOW_TURNS_NAMED = 3
"""After this many slow updates in a row, a copy gets the lowest priority, and is reported as a problem."""
LOCK_WAIT_S = 0.02
"""How long the update of a copy waits for another program's lock on its file."""
SMALL_TRANSFER_BYTES = 16 << 20
"""The size above which a transfer runs only on the workers for slow updates, even if it only reads the file."""
RETRY_RANGE_S = 0.2, 30.0
"""The shortest and longest delay between attempts to update a database copy that is behind.

Within those bounds, the delay is a tenth of the time for which the copy has been behind, or `REST_RATIO` times the
duration of the last attempt if that is longer.
"""
STALL_S = 30.0
"""How long an update waits for the next page of a keyspace with failover, where pages may follow their version."""
UNCHECKED_BYTES = 64 << 20
"""The size up to which a database copy or its WAL may grow without a check of the free disk space.

A larger file may grow only if free space of its own size remains, so that no sender can fill the disk.
"""
PROBLEMS_DETAILED_MAX = 3
"""The most database copies whose problems `health` shows in detail. One further message names the other copies."""
TROUBLED_BYTES_MAX, TROUBLED_CHARS_MAX = 48_000, 160
"""The most bytes of the copies' problems in the stored status report, and of each copy's if they do not all fit."""
TURN_OVERDUE_S = 120.0
"""A copy is reported as behind if its update has been pending for this long."""
STOP_TURNS_S, STOP_CLOSING_S = 15.0, 45.0
"""How long a shutdown waits for the running updates, and then for all copies to close. systemd kills after 90 s."""
PAGE_BYTES_MAX, PAGE_COPIES_MAX = 200_000, 1000
"""The most bytes and copies in one reply to `sql status`.

It must fit into an event, and have fewer than `REPORT_VALUES_MAX` values.
"""
