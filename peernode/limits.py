"""The limits of the runtime, each with its reason. The protocol's limits are in protocol/limits.py.

Those that only one feature uses are in the limits.py of that feature.

A limit that users can meet also has a row in tests/reference/limits.toml, from which `python -m tests.reference`
generates docs/reference/limits.md.
"""

# Memory

MEMORY_BYTES_MIN = 80 << 20
"""The lowest memory target (`run --memory`)."""
MEMORY_BASE_BYTES = 76 << 20
"""The part of the target that caches cannot have: 62 MiB of an idle daemon, and the requests and commits in
progress."""
MEMORY_TIGHT_BYTES = 128 << 20
"""Up to this target, the allocator keeps no large buffers for reuse. That costs CPU time in large transfers."""
MEMORY_FULL_BYTES = 512 << 20
"""The target from which all caches and histories have the sizes in the two limits.py files. A lower one
reduces them."""
MEMORY_EXCESS_FACTOR = 1.25
"""`doctor` reports a daemon whose resident memory exceeds this multiple of its target."""

# Clients of the local socket

CLIENTS_MAX = 1024
"""Simultaneous connections to the local socket, including remote clients, and likewise to the Redis ports. A further
one replaces a connection of the client that has the most, or gets `overloaded` if that is its own client."""
CLIENT_CONNECTIONS_KEPT = 8
"""A client with at most this many connections loses none to another client, except for idle HTTP connections."""
OWNER_RESERVED = 16
"""Connections and file descriptors beyond the limits that only root and the daemon's user can use, up to an eighth of
`RESERVED_FDS`."""
ANONYMOUS_RESERVED = 32
"""Connections beyond the limits that have not logged in yet, up to a quarter of `RESERVED_FDS`. A further one closes
the oldest from the host that has the most."""
LOGIN_S = 30.0
"""How long a connection has to log in where that is required. It allows for a full port's TLS handshakes."""
MESSAGE_BYTES_MAX = 1 << 20
"""The size of one client request. A larger one fails with `too_large`, and its connection is closed."""
MESSAGE_VALUES_MAX = 32 * 1024
"""Elements of all lists and maps in one client request. The largest transaction has about a third of this."""
LIST_ELEMENTS_MAX = 4096
"""Elements of one list or map in a client request."""
TEXT_CHARS_MAX = 8192
"""The length of a text parameter, such as a name, a version or a ticket. Most have a lower limit of their own, which
applies after the text is normalized or parsed. Session tokens, contexts and error texts can be longer."""
UNNORMALIZED_CHARS_MAX = 2048
"""The length of a text parameter that is not in Unicode form NFKC. Normalizing takes quadratic time, 20 ms for this
many combining marks, so the squared lengths of a request's texts count together."""
ECHOED_CHARS_MAX = 300
"""How much of an unknown name, or of a parser's message, an error repeats."""
CLIENT_REQUESTS_MAX = 1024
"""Unanswered requests of one client. Beyond this, the daemon stops reading from that client."""
CLIENT_SURVEYS_MAX = 32
"""Calls of one method that surveys the members, such as `sync.wait`, that run at a time for one user."""
CLIENT_SURVEYS_QUEUED_MAX = 4096
"""Further such calls that wait for their turn. Beyond these, a call fails with `overloaded`."""
CLIENT_BYTES_MAX = 8 << 20
"""Unread responses and requests in flight of one client. Beyond this, the daemon stops reading from that client."""
CLIENTS_BYTES_MAX = 128 << 20
"""Unread responses and requests in flight of all clients together. Beyond this, the daemon reads only from clients
that have none."""
CLIENT_NOTIFICATION_BYTES_MAX = 1 << 20
"""Unread bytes of one client beyond which its notifications are counted and dropped. The client then gets
`lagged`."""
CLIENT_SUBSCRIPTIONS_MAX = 256
"""Simultaneous subscriptions of one client. A further one fails with `overloaded`."""
TRACKED_MAX = 100_000
"""Reads that are tracked for client-side caching, one for each key and client. Beyond this, the oldest is
invalidated."""
UNREAD_BYTES_MAX = 160 << 20
"""When the clients of the local socket, or those of the Redis port, hold this much, large responses to reads are
refused and large notifications wait. Not reading requests is not enough: those in flight can have large responses.
"""
SMALL_MESSAGE_BYTES = 16 * 1024
"""A request, response or notification up to this size is never delayed because of other clients."""
LARGE_REQUESTS_MAX = 128
"""Clients of the local socket that are in the middle of sending a large request. Others wait with theirs. A
quarter as many again are kept for users that send few."""
CLIENTS_TURN_S = 0.0001
"""How long the daemon serves clients before it turns to links and timers. This is enough for about five requests."""
READ_STREAK_S = 0.001
"""How long an otherwise idle daemon may serve consecutive reads before it runs timers and other tasks."""
READ_STREAK_PAUSE_S = 0.01
"""How long the daemon does not wait for consecutive reads after it had other work, or a wait that timed out."""
CLIENTS_BATCH_S = 0.05
"""The longest pass over the ready clients. A client can send a thousand requests at once that take milliseconds each,
and peers must still hear from this node. The time is long enough to keep fast requests together: the puts from one
read of a socket take 25 ms, and share one commit."""
HTTP_SLICE_S = 0.01
"""How long HTTP connections may start new work before peers and timers get their turn."""
WRITE_BATCH_KEYS = 256
"""The number of client writes at which a batch is passed to the core. Handling that many takes a few milliseconds."""
WRITE_BATCH_BYTES = 256 * 1024
"""The size of the values at which a batch of client writes is passed to the core. The queue of rows for the disk is
checked once for each batch, so it can exceed its limit by one batch."""
INCREMENTAL_STAGED_BYTES_MAX = 64 * 1024
"""While more than this waits for the disk, `FLUSHDB` pauses after each step until that step is durable. Otherwise it
could fill the queue, and the writes of other clients would wait or fail."""
PAUSE_THRESHOLD_S = 0.5
"""A daemon that has read no request for this long was paused. A client that disconnected in that time is assumed to
have abandoned its requests."""
RESERVED_FDS = 256
"""File descriptors that are kept for the daemon, its owner and logins, up to a quarter of the daemon's limit. When
clients have used up the others, the same rules apply as at `CLIENTS_MAX`."""
CLIENT_MEMORY_BYTES_MAX = 256 << 20
"""What the clients of all ports hold together: requests, unread responses, transactions, subscriptions and uploads.
Beyond this, the user, host or process that holds most loses its largest connections, and `health` names it."""
CLIENT_MEMORY_STEP_BYTES = 4 << 20
"""The growth after which the memory of all clients is added up again."""
CLIENT_ITEM_BYTES = 4096
"""What an unanswered request, a subscription, an upload or a pin counts towards that, besides its data."""
ACCEPT_RETRY_S = 0.1
"""How long a listener waits after it has run out of file descriptors."""
CLIENT_REFUSED_ALERT_S = 30.0
"""How long `health` reports that a client was refused because there were too many connections."""

# Redis clients

REPLY_BYTES_MAX = 32 << 20
"""The size of one reply to a Redis client. A reply is copied several times on its way to the socket. A command with a
larger reply fails, and its transaction or script is rolled back."""
REPLY_BYTES_ALWAYS = 320 * 1024
"""A reply up to this size, which fits any one value, is served however much other clients leave unread."""
REQUEST_CPU_S = 0.5
"""CPU time of a Redis script, transaction or command with many arguments. All other clients wait meanwhile."""
REQUEST_CPU_S_PER_KEY = 0.00025
"""Additional CPU time for each distinct key and each written row, so that bulk work finishes while an endless loop
gains nothing. Deleting a key from a script costs less than half of this."""
REQUEST_CPU_S_MAX = 3.0
"""The most CPU time that one Redis request can get. It is enough to delete 10,000 keys one by one. A script,
transaction or command that needs more is stopped and rolled back."""
REQUEST_SLOWDOWN_MAX = 10
"""On a slow machine, these three times are multiplied by its measured slowdown, up to this factor."""
KEEPALIVE_INTERVAL_S = 0.05
"""How often a node sends heartbeats during a long request. With the step that is running, a heartbeat is then less
than 100 ms late."""
TRANSACTION_BYTES_MAX = 64 << 20
"""Memory for the queued commands and watched keys of one Redis transaction: twice what one commit can write."""
PATTERN_BYTES_MAX = 2100
"""A Redis glob pattern: enough to escape each byte of the longest key. Compiling it takes up to 20 ms."""
PATTERN_STEPS_MAX = 1 << 24
"""Byte comparisons for matching one pattern against one long field or member, in the worst case: about 50 ms."""
SUBSCRIBED_PATTERNS_BYTES_MAX = 1 << 20
"""All patterns to which the Redis clients of one node subscribe. Each message is matched against all of them."""

# HTTP clients

HTTP_CLIENTS_MAX = 512
"""Simultaneous HTTP connections. The rules of `CLIENTS_MAX` apply, but connections that keep the daemon waiting are
closed first."""
HTTP_STREAMS_MAX = 256
"""HTTP connections that are streams. Streams never end, so the remaining connections are kept for probes and
requests. A quarter as many again are kept for users that have few."""
HTTP_LARGE_RESPONSES_MAX = 32
"""Responses above REPLY_BYTES_ALWAYS, and requests that are larger than one value, that are in progress at a time. A
page of keys can be 3 MiB as JSON. A quarter as many again are kept for users that have few."""
HTTP_JSON_BYTES_MAX = 2 << 20
"""The size of a JSON request body. It fits the largest socket message in base64."""
HTTP_STREAMS_BYTES_MAX = 32 << 20
"""When all streams together have this much to send, large events wait."""
HTTP_HEAD_BYTES_MAX = 32 * 1024
"""The size of the request line and headers. `Last-Event-ID` can be long, because it names each node that has
written."""
HTTP_WAIT_S = 75.0
"""How long the daemon waits for a request's headers, for its body, or for the client to read part of a response. It
is longer than the minute for which Prometheus and proxies keep an idle connection."""
HTTP_WRITE_ATTEMPTS_MAX = 32
"""How often a conditional write is tried while other writes change the key but leave its conditions true."""
HTTP_LINGER_S = 1.0
"""How long the daemon discards input from a refused client, so that the client can read the error."""
HTTP_SEND_BUFFER_BYTES = 64 * 1024
"""The kernel's send buffer for an HTTP client. A stream also stops batching messages at this size."""
HTTP_PROBE_DELAY_S = 0.2
"""How long HTTP requests wait for a step of the start or the stop, before a thread begins to answer the probes."""
HTTP_HEARTBEAT_S = 10.0
"""How often an idle stream sends a comment to keep its connection open."""
METRICS_MEMBERS_MAX = 64
"""The most members for which `/metrics` has per-member series. The number of these series in a cluster grows with the
square of its size."""

# DNS

DNS_TTL_S = 1
"""How long a resolver may keep a record, or the fact that there is none. Some resolvers mishandle 0."""
DNS_CACHE_S = 0.1
"""How long a node reuses what it has read about a name, so that most queries do not read the store."""
DNS_DATAGRAM_BYTES_MAX = 1232
"""The size of a response over UDP, which fits IPv6's smallest MTU, and of any query."""
DNS_ANSWERS_MAX = 1000
"""The records in one answer. About as many SRV records fit into the largest message."""
DNS_DOMAIN_CHARS_MAX = 160
"""The length of `--dns-domain`, which leaves room for the longest name of a service."""
DNS_QUEUED_MAX = 256
"""UDP queries that wait for an answer. A quarter as many again are kept for hosts that have hardly any waiting.
Further queries are dropped."""
DNS_READS_PER_PASS = 256
"""The datagrams that the daemon reads before peers and timers get their turn."""
DNS_CLIENTS_MAX = 128
"""Simultaneous TCP connections to the DNS port. A further one replaces the oldest of the host that has the most."""
DNS_IDLE_S = 10.0
"""How long a TCP connection has to send its next query and to take the response."""
DNS_SEND_BUFFER_BYTES = 64 * 1024
"""The kernel's send buffer for a DNS client, which holds the largest response."""
DNS_NAMES_KEPT = 4096
"""The entries in each DNS cache, such as that of host names. One service may fill half of the cache of host names."""
DNS_LOOKUPS_MAX = 32
"""Simultaneous lookups of host names. Each one occupies a thread."""
DNS_SLOW_LOOKUPS_MAX = 8
"""Further threads, for the names whose last lookup took longer than queries wait."""
DNS_OWNER_LOOKUPS_MAX = 4
"""The threads that one service's host names may occupy, among the ordinary ones and again among the slow ones."""
DNS_HOST_REFRESH_S = 5.0
"""The age at which a query makes the node look up a host name again, in the background."""
DNS_HOST_STALE_S = 30.0
"""The age of a host name's addresses at which a query waits for the new lookup."""
DNS_HOST_WAIT_S = 0.8
"""How long queries wait for that lookup. Resolvers commonly ask again after a second."""

# The dashboard

DASHBOARD_ROWS_MAX = 100
"""Locks, services, logins or members of a collection that the dashboard lists, and keys in one of its
scans."""
DASHBOARD_SCANS_MAX = 50
"""Scans for one list of the dashboard, or for one page of its tree of prefixes."""
DASHBOARD_SCAN_BYTES_MAX = 4 * 1024 * 1024
"""Bytes of values after which the dashboard stops reading for one list."""
DASHBOARD_EPHEMERAL_KEYS_MAX = 2000
"""Ephemeral keys among which the dashboard looks for registered services."""
DASHBOARD_BRIDGES_MAX = 512
"""Bridges that the dashboard lists and remembers: eight on each member of the largest cluster with relays."""
STOPPED_BRIDGE_KEPT_S = 7 * 86400
"""How long a live member's stopped `files` or `sql` command stays on the dashboard, until it counts as retired."""
WATCH_BYTES_PER_DAY = 750_000
"""The daily traffic of a metered member for answering all dashboards and `top` commands in the cluster.

Its own dashboard and `top` commands may use the same amount again.
"""
DASHBOARD_PATHS_MAX = 10
"""Paths in each list that the dashboard shows for a synchronized directory, such as that of the skipped files."""
DASHBOARD_PREVIEW_BYTES = 400
"""Bytes of a registered service's value that the dashboard receives."""

# TLS for Redis and HTTP clients

TLS_FILE_BYTES_MAX = 256 * 1024
"""The size of the file of `--tls-cert` or `--tls-key`. A typical certificate chain has 5 KB."""
TLS_RELOAD_S = 1.0
"""How often the certificate and its key are read to notice a renewal."""
TLS_EXPIRY_WARNING_S = 14 * 24 * 3600
"""How long before a certificate expires `health` reports it, at the earliest."""
TLS_EXPIRY_WARNING_FRACTION = 1 / 6
"""The share of its lifetime that a certificate has left when `health` reports it. Automatic renewal usually begins
when a third is left."""
TLS_HANDSHAKE_BYTES_MAX = 32 * 1024
"""A client that has sent this much without finishing its handshake is disconnected."""
TLS_SEND_BYTES_MAX = 32 * 1024
"""The output for one client that is encrypted before the kernel accepts it."""

# Remote clients

REMOTE_CLIENT_MEMBERS_MAX = 12
"""Members that a remote client remembers. It can dial all of them within REACH_S."""
NEXT_MEMBER_S = 0.25
"""How long a remote client waits for one member before it also dials the next."""
REACH_S = 4.0
"""How long a remote client tries to reach any member. It is less than the timeout of a call, so that the call can
report the cause."""
MEMBERS_RETRY_S = 1.0
"""How long a remote client waits before it requests the member list from another member."""
REMOTE_REFUSALS_MAX = 8
"""Refused remote clients whose connections stay open for CLOSE_S, so that the reason is certain to arrive."""
LEAVES_MAX = 2048
"""Leaf links of one member. A further one replaces a link of the user that has the most, or is refused."""
LEAF_STANDING_S = 3.0
"""How long a leaf waits for its member's answer about a claim such as health, beyond the member's own survey."""
REMOTE_CLIENT_PROBE_MAX_S = 50
"""The longest interval between the TCP keepalive probes of an idle remote client. It keeps a NAT mapping alive."""
REMOTE_CLIENT_SILENCE_S = 4.0
"""How long the machine of a remote client, or of its member, may leave sent data or probes unacknowledged. This
tolerates one or two lost packets."""

# Users

AUDIT_INTERVAL_S = 1.0
"""The interval within which repetitions of an audit event are counted instead of logged."""
AUDIT_LINES_MAX = 50
"""Different lines of one audit event for one user or address in each interval. Further ones are only counted."""
AUDIT_ADDRESSES_MAX = 8
"""The addresses without a login that have their own lines of an event in one interval. Further ones share theirs."""
USER_CHANGE_WAIT_MS = 4000
"""How long a change of a user waits for the other members, unless the request sets `wait_ms`."""
PASSWORD_CHARS_MAX = 512
"""The longest password. It must fit into the first request of a client that has not logged in."""
PASSWORD_EXPIRY_CHECK_S = 0.25
"""The interval at which connections are closed whose password has expired."""

# Locks

LOCK_TTL_MS_MIN = 100
"""The shortest lease. A shorter one could expire before the response that grants it arrives."""
KEEP_TTL_MS_DEFAULT = 5000
"""The default lease of the writer of `sql keep` on a LAN. It survives a stall of 3 s."""
LEASE_PER_OUTAGE = 2
"""A default lease grows by this multiple of the outage that network profiles allow. An outage can begin when a third
of the lease has passed, and reconnecting takes time too."""
LOCK_TTL_MS_MAX = 24 * 3600 * 1000
"""The longest lease, and therefore the longest wait for a lock whose holder has died."""

# The TTL cache

TTL_CACHE_BYTES_MAX = 64 << 20
"""The size of a node's TTL cache. Expired entries are evicted first, and then the least recently used."""
TTL_CACHE_ENTRIES_MAX = 100_000
"""Entries in the TTL cache. Its keys are kept sorted, which costs 10 us for each new key at this size, and grows in
proportion to the size."""
TTL_CACHE_OVERHEAD_BYTES = 560
"""The memory that an entry of the TTL cache takes in addition to its key and value. It was measured with entries that
each expire in a different second."""
TTL_CACHE_DEFAULT_TTL_MS = 300_000
"""The default TTL of a cached value, and therefore how stale it can become if it is not invalidated."""
TTL_CACHE_SWEEP_MAX = 32
"""Expired entries that one call to the TTL cache removes. Each takes 10 us."""
TTL_CACHE_SWEEP_S = 1.0
"""How often the TTL cache removes expired entries. They are grouped by second, so a shorter interval would gain
nothing."""
TTL_CACHE_GLOB_KEYS_PER_S_MAX = 1_000_000
"""Keys per second that may be matched against invalidation globs. At 0.2 us each, a flood of globs takes a fifth of a
core. Beyond this, all keys with a glob's literal prefix are removed instead."""
TTL_CACHE_GLOB_STEPS_PER_KEY = 500
"""Byte comparisons that count as one key toward that rate, so that long keys and long globs count for more."""

# File and SQL replication

DIRECTORY_PATHS_MAX = 100_000
"""Files and directories in one synchronized directory. Their state is held in memory, and a scan takes under a
second."""
FILES_SCRUBBED_PER_S = 20
"""Files that a running `peernode files` reads per second, to find changes that it was not notified of."""
BATCH_SYNC_FILES_MIN = 16
"""From this number of changed files on, `peernode files` syncs their file system once instead of each file."""
BATCH_SYNC_FILES_MAX = 512
"""The files that one sync of the file system covers. All are open at once, and the usual limit is 1,024."""
BATCH_SYNC_DIRTY_BYTES_PER_FILE = 256 * 1024
"""How much unwritten data the machine may have, for each changed file, if the whole file system is to be synced.

Such a sync has to wait for all of that data.
"""
LARGE_FILES_SCRUB_S = 86_400
"""How often a running `peernode files` begins to read all large files."""
LARGE_FILES_SCRUB_SAVE_S = 60.0
"""How often `peernode files` records how far it has read the large files, to continue there after a restart."""
CHUNKS_SCRUBBED_PER_S = 2
"""Chunks of large files that a running `peernode files` reads per second, to find changes that it was not notified
of."""
SYNCED_FILE_DEFAULT_BYTES = 4 << 30
"""The size of a synchronized file, unless `--max-file-size` is given."""
SYNCED_FILE_BYTES_MAX = 12 << 30
"""The highest value of `--max-file-size`. The list of a file's chunks must fit into one chunk."""
FILE_TRANSFERS_MAX = 3
"""Large files that `peernode files` transfers at a time in each direction. Each takes a thread, a connection to the
daemon and the memory of a few chunks."""
SHORT_TRANSFER_BYTES_MAX = 2 << 20
"""Files up to this size have another `FILE_TRANSFERS_MAX` transfers of their own, so that they do not wait for larger
ones."""
FILE_SPACE_RESERVE_BYTES_MIN = 4 << 20
"""Free space that a large file must leave in a synchronized directory, so that small files can still be written."""
FILE_SPACE_RESERVE_BYTES_MAX = 64 << 20
"""A large file leaves an eighth of the disk free, up to this much, because the daemon may use the same disk."""
FILE_UNSYNCED_BYTES_MAX = 32 << 20
"""Data that is written to a large file between two syncs. A larger backlog would delay other writers on the disk."""
FILE_HISTORY_DEFAULT_S = 7 * 86400
"""How long `peernode files` keeps a replaced or deleted version, unless `--keep-deleted` is given. It is also the
default of `sql keep --keep-history`."""
COPY_CHECK_INTERVAL_S = 86400
"""How often `sql keep --receive-only` checks a copy that has changed for damage. A check reads the whole file."""
OVERWRITTEN_FILE_BYTES_MAX = 64 << 20
"""The largest file that `files` keeps in the history when a local edit overwrites it. The edit waits for the copy."""
FILE_HISTORY_BYTES_MAX = 1 << 30
"""The disk space of the history of one directory or database. Large files are dropped before small
ones, oldest first."""
FILE_HISTORY_FREE_BYTES = 1 << 30
"""The free disk space that the version history of `files` or `sql keep` must leave.

An eighth of the disk applies instead if that is less. In either case, the history leaves more than the free space at
which the daemon stops storing blobs.
"""
CHUNK_RESERVE_BYTES = 256 << 20
"""Free disk space that chunks leave for the database, at most a quarter of the disk."""
FILE_HISTORY_BYTES_MIN = 1 << 20
"""The size below which a history does not shrink for lack of free space, because that would help no other program."""
RECENT_CHANGES_MAX = 10
"""The latest changes that the status report of a synchronized directory lists."""
EARLIER_CONTENTS_KEPT = 32
"""Earlier contents of a synchronized file that a bridge recognizes in a restored directory. It recognizes older ones
only by their modification time."""
BRIDGED_BYTES_MAX = 232 * 1024
"""The size of a synchronized SQL row, or of a file that is not divided into chunks. With its name and its ancestors,
it must fit into one value of a keyspace that keeps siblings."""
ANCESTORS_KEPT = 8
"""Earlier versions that a version of a file or row names. If an even older version arrives again, it counts as a
conflict."""
BRIDGE_AUTHORS_MAX = 16
"""Bridges in the version vector of a file or row. When one more changes it, the vector starts again."""
BRIDGE_BATCH_KEYS_MAX = 200
"""Files or rows that are synchronized at a time. The application waits for its database lock during one batch."""
ROW_CONTENTS_KEPT = 16
"""Earlier contents of a SQL row whose checksums are kept. An unlogged return to one of them is held, not sent."""
UNLOGGED_DELETES_MAX = 10_000
"""Rows that may disappear from a SQL table without a trigger and still count as deleted. More are held."""
INCOMING_COUNTED_MAX = 10_000
"""Incoming rows that `sql status` counts for one database."""
BRIDGE_BATCH_BYTES_MAX = 512 * 1024
"""The size of the values in one request of a bridge, not counting the last value."""
REPORTED_NAMES_MAX = 100
"""Files or rows that are named in each list of a bridge's status report, which is one value. The rest are only
counted."""
REPORT_VALUES_MAX = 20_000
"""JSON values in a status report that is read. A bridge writes under 1,000, and one for each synchronized table."""
REPORT_DEPTH_MAX = 16
"""Levels of nesting in a status report that is read. A bridge writes four."""
BRIDGE_PROBLEMS_MAX = 5
"""The problems of one bridge that `health` shows."""
BRIDGE_PROBLEM_CHARS_MAX = 600
"""The length of the description of one such problem. A longer one is shortened in the middle."""
BRIDGE_PROBLEMS_SHOWN_MAX = 20
"""The problems of all bridges of a node that `health` shows. The rest are only counted."""
BRIDGE_RETRY_S = 10.0
"""How long a bridge may retry after errors before `health` reports that."""
BRIDGE_ANSWER_S = 6.0
"""How long `ok-to-stop` waits for the `files` and `sql` commands to send their pending changes.

An idle command notices the request within 3 s.
"""
BRIDGE_SILENT_S = 30.0
"""How long a bridge may send no request before `health` reports it as stuck. An idle one sends one every 2 s."""
KEPT_FILE_BYTES_MAX = 4 << 30
"""The size of a SQLite file under `sql keep`. Every member stores all its pages, and the bridge reads all of them
when it starts."""
KEPT_FILE_FREE_BYTES_MIN = 64 << 20
"""The disk space that a standby of `sql keep` leaves free when it receives a large change."""
BASE_IMAGE_FILE_BYTES_MIN = 16 << 20
"""The size from which `sql keep` stores a file as a blob. It stops doing so below half of this size."""
BASE_IMAGE_CHANGE_BYTES_MIN = 2 << 20
"""The size from which a change to such a file may be sent as chunks of the blob, instead of through the page log."""
PAGES_COMMIT_BYTES_MAX = 160 * 1024
"""Packed pages in one commit of `sql keep`, not counting the last page. With a last page of 64 KiB they still fit
into one value."""
PAGES_COMMIT_KEYS_MAX = 400
"""Keys in one commit of `sql keep`, not counting those of its last chunk. A transaction can have 1000."""
PAGE_LOG_BYTES_KEPT = 8 << 20
"""The size of the log of changed pages, or an eighth of the file if that is more. A standby that is further behind
compares all pages."""
PAGE_LOG_CHUNKS_KEPT = 10_000
"""Entries in the log of changed pages. This covers minutes of a busy file."""
SENT_FILE_BYTES_MAX = 2 * KEPT_FILE_BYTES_MAX
"""The size to which a file under `sql keep --send-only` may grow.

It bounds the space that a sender can make a receiver allocate.
"""
SENT_LOG_BYTES_MIN = 64 << 10
"""The log of `sql keep --send-only` may grow to this size, or to that of its base image if that is larger.

A full log is replaced by a new image.
"""
SENT_LOG_RECORDS_MAX = 100_000
"""The most records in the log of a `sql keep --send-only`, all of which a new copy reads."""
SENT_RECORD_BYTES_MAX = 192 << 10
"""The pages in one record of a sender's log. They fit into a value even if they do not compress."""
SENT_PAGE_CACHE_BYTES = 4 << 20
"""Recently changed pages of which a sender stores only the differences. This is part of the stored format."""
SENT_SEGMENTS_MAX = 64
"""How often `sql keep --send-only` may continue one log under new keys, which it does up to twice per start.

Each time adds about 30 bytes to the record of its base image (a full copy).
"""
SENT_VERSIONS_SAVED_MAX = 3
"""The most replicated versions of a database that `sql keep --send-only` saves before it replaces them.

A version is saved if the local file was replaced, and at a takeover. Each one takes the space of a full copy.
"""
SENT_EDITIONS_READ_MAX = 16
"""Base images of one keyspace that are considered, the latest first. A sender keeps at most two."""
WRITER_TERMS_KEPT = 32
"""Earlier writers that are recorded for a file under `sql keep`. A copy from before all of them cannot be identified,
so it is saved before it is replaced."""

# The database

GROUP_ROWS_MAX = 512
"""Rows in one group commit. More would delay the acknowledgement of the first write."""
GROUP_GROWTH_MAX = 16
"""A group commit may also grow to this multiple of the rows of its first write. A sync chunk is slow to write anyway,
and chunks share the pages that they change."""
GROUP_BYTES_MAX = 2 << 20
"""The size of the values in one group commit. More would delay the acknowledgement of the first write."""
SNAPSHOT_GROUP_BYTES_MAX = 8 << 20
"""The bytes in one group commit while a new node stores a snapshot.

Each commit rewrites much of the index of sequence numbers, so larger commits cost less for each row.
"""

SNAPSHOT_BLOCK_WAIT_S = 1.0
"""How long such a commit waits for the next block. Any other write ends the wait."""

SNAPSHOT_STEP_ROWS = 64
"""How many rows of a snapshot an otherwise idle node reads before it lets other tasks run, in about 1 ms."""

NEXT_CHUNK_WAIT_S = 0.1
"""How long a chunk of a first sync waits for the next chunk, to share its transaction. Each transaction rewrites most
of the key index."""
ERASE_DELAY_S = 50.0
"""How long after a commit the write-ahead log is truncated, which erases the values that the commit has replaced."""
ERASE_STEP_PAGES = 4096
"""The pages (16 MiB) that are swept for fragments of deleted rows between two transactions."""
ERASE_PAUSE_FACTOR = 10
"""After a sweep for fragments of deleted rows, the store waits this many times as long before it begins another."""
ERASE_RETRY_S = 1.0
"""The shortest time between two sweeps, or two attempts to truncate the write-ahead log."""
ERASE_READER_WAIT_MS = 20
"""How long one attempt to truncate the write-ahead log waits for readers to finish."""
ERASE_FREE_BYTES_MIN = 64 << 20
"""With less free disk space, the pages that a delete frees are not overwritten, so that the delete needs less."""
JOURNAL_SEGMENT_BYTES = 32 << 20
"""The size at which a journal file is applied to the database: about 70,000 writes of 100 bytes. A larger transaction
rewrites fewer pages for each row, but takes more memory and longer to replay. Commits slow down while both journal
files are full."""
JOURNAL_ROW_BYTES = 256
"""What each row counts towards `JOURNAL_SEGMENT_BYTES` in addition to its bytes in the file, for its memory."""
JOURNAL_FILL_MAX = 1.5
"""The multiple of its capacity at which a journal file accepts no more commits until the other one is applied."""
JOURNAL_THROTTLE_FACTOR = 8
"""Scales the delay of commits to a journal file that is over its capacity. The delay is this factor, times the
commit's share of the capacity, times the time that SQLite has spent on the other file so far. Commits therefore stop
only if SQLite is some fifty times slower than the writers."""
JOURNAL_AGE_MAX_S = ERASE_DELAY_S
"""How long after its first commit a journal file is applied to the database and emptied, even if it is not full.

Applying it writes about 70 kB, so the delay lets infrequent commits share that cost.
"""
JOURNAL_DELETE_DELAY_S = 5.0
"""How long a delete or a value with a TTL stays in the journal, so that dead values do not linger on the disk."""
JOURNAL_DELETES_MAX = 8192
"""The deletes after which a journal file is applied early. Until then, scans must skip each deleted row."""
JOURNAL_PURGE_DELAY_S = 0.1
"""How long a step that purges a dropped shard replica stays in the journal. The next replica waits for it."""
JOURNAL_SKIPPED_ROWS_MAX = 2048
"""Outdated database rows that scans may skip, and at least two for each journaled key, before the journal is applied
early. Without this limit, repeatedly reading and deleting the first key of a range would take quadratic time."""
JOURNAL_SPACE_FACTOR = 64
"""The capacity of a journal file is at most the free disk space divided by this number, because each of its rows can
add several pages to the WAL."""
JOURNAL_FREE_BYTES_MIN = 8 << 20
"""With less free disk space, commits bypass the journal."""
RESERVE_BYTES = 16 << 20
"""Disk space that is set aside for deletes and for handing off shards on a full disk, at most an eighth of the
disk. A disk that is smaller than this has no reserve."""
RESERVE_BELOW_BYTES = 1 << 30
"""The free disk space below which the reserve is created."""
PURGE_BYTES_MAX = 512 << 10
"""Values of a dropped shard replica that one commit erases, not counting the last. They are overwritten through the
WAL, which must fit into the reserve."""
REPLICA_MARGIN_BYTES = 64 << 20
"""Free disk space that a new shard replica must leave for other writes, at most an eighth of the disk."""
ROOM_CHECK_BYTES = 64 << 10
"""A commit with more values than this has the room for shard replicas checked at once."""
JOURNAL_RETRY_S = 1.0
"""How long after a full disk has prevented it the journal is applied again, unless space is freed earlier."""
JOURNAL_RETRY_FACTOR = 20
"""That pause is also at least this many times as long as the failed attempt, which limits the wear on the disk."""
JOURNAL_PREALLOCATED_BYTES_MAX = 64 << 10
"""The zeros that are written after a small journal record, so that the next records do not change the file size."""
JOURNAL_SMALL_RECORD_BYTES = 16 << 10
"""The largest journal record after which space is preallocated."""
CHECKPOINT_PAGES = 1024
"""Pages (4 MiB) after which the write-ahead log (WAL) is checkpointed. A longer WAL slows down reads and crash
recovery, and a shorter one syncs the database more often."""
WAL_BYTES_MAX = 16 << 20
"""The size to which the WAL file is truncated when it is reset. It grows further for a large journal file, and while
another program holds a long read transaction, because writes do not wait for readers. `health` reports such a
reader."""
WAL_BYTES_PINNED = 2 * WAL_BYTES_MAX
"""The size of the WAL at which `health` names the processes that are reading the database."""
CACHE_BYTES_MAX = 64 << 20
"""The in-memory cache of database entries. The oldest entries are evicted."""
ENTRY_OVERHEAD_BYTES = 340
"""The memory that a cached entry takes in addition to its key and value, as measured."""
WRITER_CACHE_BYTES_MAX = 16 << 20
"""SQLite's page cache for writes."""
CHECK_CACHE_BYTES_MAX = 64 << 20
"""SQLite's page cache during an integrity check or a rebuild."""
KEY_FILTER_BYTES_MIN = 2 << 20
"""The smallest size of the filter that identifies absent keys without a database read. It is enough for a million
keys."""
KEY_FILTER_BYTES_MAX = 32 << 20
"""The largest size of the filter of absent keys. Beyond about 30 million keys, more and more lookups reach SQLite."""
MISSING_MAX = 10_000
"""Absent keys that are remembered after a lookup. Applications that use a cache request the same missing keys
repeatedly. At the limit, all are discarded."""
RESPONSE_CACHE_BYTES_MAX = 32 << 20
"""The cache of encoded responses to reads."""
RESPONSE_OVERHEAD_BYTES = 400
"""The memory that a cached response takes in addition to its bytes."""
VACUUM_FREE_BYTES_MIN = 32 << 20
"""The free space at which a database is compacted at startup, if at least half of the file is free."""
VACUUM_BYTES_MAX = 2 << 30
"""The most data in a database that is compacted at startup. Each GiB delays the start by about 20 s."""
MIGRATION_SPARE_BYTES = 32 << 20
"""Free space that a migration needs in addition to its copy of the old database, because it rewrites rows."""
CHECK_AT_START_BYTES_MAX = 64 << 20
"""The largest database whose integrity is checked before the node serves from it, which takes about a second. A
larger one is checked in the background."""
INTEGRITY_CHECK_INTERVAL_S = 24 * 3600.0
"""How often the integrity of the database is checked if no request needs a check."""
CHECK_REUSE_FACTOR = 100
"""The result of an integrity check is reused for this multiple of the check's duration, so that checks take at most
1% of a core."""
CORRUPT_KEYS_MAX = 1000
"""Keys with corrupt rows that a node remembers. One is enough for it to report the corruption."""

# Connections between nodes

LINK_QUEUE_BYTES_MAX = 4 << 20
"""Bulk messages queued for one peer. Further ones are dropped, and anti-entropy delivers their data later."""
LINK_CONTROL_BYTES_MAX = 2 << 20
"""Control messages queued for one peer. A peer that does not read even these is disconnected."""
LINK_ORDERED_BYTES_MAX = 16 * 1024
"""The size of a link's send queue up to which control messages do not overtake bulk messages."""
SEND_BYTES_MAX = 32 * 1024
"""The size of one write to a link, and of one part of a large bulk message.

A control message may have to wait for one such write, which takes 0.2 s at 1.5 Mbit/s.
"""
LINK_WINDOW_BITS = 14
"""The base-2 logarithm of a link's compression window. These 16 KiB take 130 kB of memory at each end."""
RECEIVE_BYTES_MAX = 64 * 1024
"""One read from a link or a client."""
COMPRESSED_RECEIVE_BYTES_MAX = 4 * 1024
"""One read from a compressed link. It can expand a thousandfold, and stays in memory until it is stored."""
UNAUTHENTICATED_MAX = 64
"""Unauthenticated connections, up to a quarter of `RESERVED_FDS`. A further one closes the oldest from the host
that has the most."""
BACKLOG_MAX = 4096
"""Connections that wait to be accepted, unless `net.core.somaxconn` is lower.

A process that is paused until its backlog is full looks like a lost host: see net/parked_connections.py.
"""
STALLED_DIALS_MAX = 64
"""Connections that are kept open to processes that do not respond. It equals the size of the largest mesh."""
HANDSHAKE_S = 5.0
"""The time from the first byte of a connection to an established link. A slower handshake fails with `timeout`.
The dialing end waits up to 5 s longer if either end has a network profile."""
CONNECT_S = 3.0
"""The time for a joining node's TCP connect. On the networks that peernode is designed for, a slower connect will not
succeed."""
JOIN_ATTEMPT_S = 5.0
"""The time for one whole attempt to join, besides four round trips."""
ISSUER_WAIT_S = 15.0
"""How long a joining node waits for its ticket's issuer, if the members that answer do not have the ticket."""
JOIN_CATCH_UP_S = 2.5
"""How long a member that is catching up keeps a join request waiting, before it tells the joiner to try again."""
SEED_PROBE_S = 3.0
"""How long `join` waits to learn whether an address belongs to another cluster. A client waits longer than this."""
FOREIGN_DIALS_MIN = 3
"""Recent connections from another cluster at which a node reports it. A single mistyped `join` stays below this."""
FOREIGN_DIAL_GAP_S = 0.5
"""Connections from another cluster within this time count as one, such as those that queue while a node is paused."""
FOREIGN_DIALS_WINDOW_S = 90.0
"""How long a connection from another cluster is taken into account.

A site dials a missing hub at least every 30 s, so its dials fall within this window.
"""
FOREIGN_LOG_INTERVAL_S = 600.0
"""The minimum interval between log warnings about another cluster, which anyone can provoke."""
CLOSE_S = 1.0
"""How long a closing connection stays open to deliver its final frame."""
ADDRESSES_OF_NAME_MAX = 8
"""Addresses of one DNS name that are dialed. They are dialed in parallel."""
SEED_LOOKUP_S = 2.0
"""The interval at which a node with a secret resolves its seeds' names while it is new or a member is missing."""
SEED_LOOKUP_IDLE_S = 30.0
"""The interval at which a node with a secret resolves its seeds' names while all members are alive."""
SEED_LOOKUP_METERED_S = 600.0
"""The interval at which a metered node with a secret resolves its seeds' names while any other member is alive."""
LOOKUP_S = 30.0
"""The time for resolving a host name. The C library waits 5 s for each name server that does not respond."""
LOOKUP_PATIENCE_S = 0.2
"""How long a dial waits for a name server before it tries the name's previous addresses."""
LOOKUPS_MAX = 16
"""Simultaneous lookups of the names of members and seeds. Each occupies one of the process's 40 threads."""
NAMES_KEPT = 1024
"""Host names whose last answer is kept for dials. It also bounds the lookups that wait for a thread."""
FAILED_HANDSHAKES_KEPT = 256
"""Addresses at which a node remembers that handshakes fail, so that it knocks first."""
SEED_FAILURES_SHOWN_MAX = 8
"""Unreachable seed addresses that a forming node lists in its log."""
SECRET_FILE_BYTES_MAX = 64 << 10
"""Bytes that are read from a secret file. A secret has about 1,500 characters."""
OWN_MACHINE_S = 0.2
"""How long the dial to a name's address on this machine waits for the dials to its other addresses. This allows a few
round trips."""
OWN_ADDRESS_S = 2.0
"""How often a node checks that its machine still has the address that it advertises."""
ROUTE_LOOKUPS_MAX = 8
"""Members whose routes a node looks up to choose the address that it advertises."""
INJECTED_DELAY_MS_MAX = 10_000
"""The longest delay that fault injection can add to a link. A longer one amounts to a partition."""
DELAYED_BYTES_MAX = 8 << 20
"""Data queued on a link with an injected delay. This is more than the TCP window of a real long-distance link."""

# Startup and shutdown

FIRST_SYNC_S = 2.0
"""How long a restarted member waits for its first sync before it reports that it is ready anyway."""
NOT_READY_S = 3.0
"""How long a starting or stopping daemon waits before it says what for. For a first sync, this then doubles."""
NOT_READY_MAX_S = 300.0
"""The longest interval between those log messages, so that a recent one is always in the log."""
FREE_SPACE_POLL_S = 1.0
"""How often a node that started on a full disk checks for free space."""
CLOSE_WAIT_S = 2.0
"""How long a stopping daemon waits for its peers to acknowledge that it is leaving."""
WRITER_HANDOVER_S = 20.0
"""How long a stopping daemon waits for the failover writers of `sql keep` to send their last commits.

With the rest of the stop, this fits into the 30 s that Kubernetes allows by default.
"""
LAST_COMMITS_S = 5.0
"""The end of that wait, which a writer reserves for sending. It kills an application that is still running then."""
STOP_CHECK_S = 1.0
"""How long `ok-to-stop` and `leave` repeat their survey of the members, so that writes in flight can arrive."""
CLAIM_POLL_S = 0.1
"""The interval at which `ok-to-stop`, `leave` and `sync.wait` check again whether writes have arrived."""
DROPPED_NAMED_MAX = 20
"""How many dead members `health` and `sync.keys` name that are no longer in the member list."""
SYNC_WAIT_MS_MAX = 60_000
"""The longest wait of one `sync.wait` request. A client that needs longer repeats it."""
LEAVE_DRAIN_S = 10.0
"""How long `leave` waits for peers to receive the writes that only this node has. An ordinary stop waits
CLOSE_WAIT_S."""

# Health checks and diagnostics

DISK_SLOW_S = 0.25
"""A disk sync that takes longer is reported as slow. A spinning disk needs a tenth of this time."""
DISK_FREE_BYTES_MIN = 1 << 20
"""A disk with less free space counts as full, unless the disk is tiny. One group commit can be this large."""
DISK_FREE_BYTES_LOW = 256 << 20
"""`doctor` reports a disk as nearly full if its free space is below this and below a tenth of its size."""
DISK_STUCK_S = 5.0
"""When no commit has finished for this long, the node reports that it cannot vote: a vote would come too late."""
DISK_ALERT_S = 60.0
"""How long a disk still counts as slow or full after the last evidence of it."""
VOTING_CHECK_S = 1.0
"""How often a node checks whether it can vote. It is an idle node's tick, to save wake-ups."""
VOTER_UNREADY_S = 2.0
"""How long a voter may take to confirm its store or to catch up before it reports that. It is usually quick."""
LOSSES_MAX = 10
"""The most recent incidents of data loss on the disk that `health` reports."""
IN_DOUBT_LONG_MS = 10_000
"""A transaction that is in doubt for longer is reported as stuck. Voters that can reach each other finish one in a
few seconds."""
RESTART_LOOP_MIN = 3
"""The number of starts in quick succession at which `doctor` reports that a member keeps restarting."""
RESTARTS_APART_S = 600.0
"""Starts that are further apart than this do not count as successive restarts."""
PATH_SLOW_S = 0.5
"""The round-trip time at which a network path is reported as slow, because members begin to suspect each other. A
round trip halfway around the earth takes 0.3 s."""
PATH_RETRANSMITS_MIN = 20
"""The number of retransmissions on a link at which its path is reported as lossy, if they also reach
PATH_RETRANSMIT_FRACTION.
"""
PATH_RETRANSMIT_FRACTION = 0.1
"""The fraction of retransmitted packets at which a path is reported as lossy, if they also reach
PATH_RETRANSMITS_MIN.
"""
PATH_DEGRADED_S = 30.0
"""How long a network path still counts as slow or lossy after the last evidence of it."""
DOCTOR_PROBE_S = 2.0
"""How long a node tests its disk and its connections to other members for `doctor`, which waits for 4 s."""
PROBED_MEMBERS_MAX = 64
"""Members that a node dials in parallel for `doctor`, starting with those that are not alive."""
TRANSFER_SURVEY_S = 1.0
"""How long `sync status` waits for members to report which blobs they lack. A later report counts as missing."""

TRANSFER_SURVEYS_MAX = 4
"""`sync status` requests that ask the members at the same time, so that they do not crowd out requests for chunks."""

TRANSFER_SURVEY_BLOBS_MAX = 10_000
"""Blobs about which one page of `sync.keys` asks the members. Their references fit in one bulk request."""

PROBE_WAITERS_MAX = 100
"""Requests of `doctor` that wait for one round of tests on a node. Further requests get no response."""
TRACE_BYTES_MAX = 6 << 20
"""A node's history of recent writes for `trace`. It holds 20,000 writes that arrived one by one, or 60,000 that
arrived in batches."""
TRACE_RECORDS_MAX = 200
"""The most recent records of one key that a node returns for `trace`."""
LOG_LINES_KEPT = 1000
"""Recent log lines that a daemon keeps for `logs`. They cover days of a quiet node, and take at most 4 MB."""
LOG_PAGE_CHARS_MAX = 48_000
"""The size of the log lines in one node's reply to `logs`. The replies of 64 members must fit into the limit for one
request event."""

REDIS_RUN_COMMANDS_MAX = 512
"""How many pipelined Redis commands of one client are forwarded to the primaries of their shards together."""
REDIS_BATCH_BYTES = 128 * 1024
"""A batch of forwarded Redis commands ends once the commands or their replies have this size."""
REDIS_PRIMARY_WAIT_S = 3.0
"""How long a Redis command waits for a shard's primary to start acting, in addition to the time for a takeover."""

BROKEN_LINK_REPORTED_S = 3600.0
"""How long `health` reports that a relay has replaced the direct link to a member."""
RELAYED_STREAMS_MAX = 1024
"""Connections that a node relays at a time, or an eighth of its limit of open files. Each holds at most 128 KiB."""
BULK_BODY_BYTES_MAX = 1 << 20
"""One request or response on a bulk connection."""
BULK_REQUESTS_MAX = 32
"""A node's unanswered requests on one bulk connection. Further requests wait."""
BULK_LARGE_RESPONSES_MAX = 3
"""Chunks or snapshot blocks that a node holds in memory for one peer while it reads and sends them."""
BULK_PIECE_BYTES = 256 * 1024
"""How much is encrypted or decrypted for a bulk connection before the event loop serves links and clients again."""
BULK_IDLE_S = 60.0
"""A bulk connection that carries no data for this long is closed, and its unanswered requests fail."""

CHUNK_DOWNLOADS_MAX = 8
"""Chunks of all blobs that are requested or being stored at the same time."""
