"""Every bound of the runtime, named once, with its reason (those of the protocol are in protocol/limits.py)."""

GROUP_ROWS_MAX = 512
"""Rows of one transaction. More would delay the acknowledgement of the first one."""

GROUP_GROWTH_MAX = 16
"""Or so many times the rows of its first commit: a chunk is long by itself, and chunks share the pages that they
change."""

GROUP_BYTES_MAX = 2 << 20
"""Bytes of the values of one transaction, for the same reason."""

SEQUEL_WAIT_S = 0.1
"""How long the chunks of a node that joins wait for the next one. Each transaction writes most of the index of
keys."""

CHECKPOINT_PAGES = 1024
"""After so many more pages (4 MiB) the WAL is moved into the database. A longer one slows down reads, and the start
after a crash; a shorter one would have the database synced more often."""

WAL_BYTES_MAX = 16 << 20
"""The WAL's file is cut back to this when it is begun anew. It only grows further while somebody reads the database
for long, as writes do not wait for that. No reader of ours does: each is done within one turn of the main thread."""

WAL_BYTES_PINNED = 2 * WAL_BYTES_MAX
"""From here on `health` names who reads."""

CACHE_BYTES_MAX = 64 << 20
"""Entries that are cached in memory, above SQLite."""

KEY_FILTER_BYTES_MIN = 2 << 20
"""Of the bits that tell which keys are not in the store: enough for a million keys."""

KEY_FILTER_BYTES_MAX = 32 << 20
"""With more than some 30 million keys SQLite is asked ever more often."""

MISSING_MAX = 10_000
"""Keys that were looked for in vain, and are remembered: programs ask a cache for the same ones again and again."""

ANSWERS_BYTES_MAX = 32 << 20
"""Answers to reads that a face keeps as it has sent them."""

ANSWER_OVERHEAD_BYTES = 400
"""What one of them takes in memory beside its bytes."""

SHRUNK_FREE_BYTES_MIN = 32 << 20
"""A database is made smaller at a start when so much of it is free, and at least half."""

SHRUNK_BYTES_MAX = 2 << 30
"""But not when more than this is in use: each GiB delays that start by some 20 s."""

MIGRATION_SPARE_BYTES = 32 << 20
"""Space that must stay free beside the backup of an older database: the new schema writes rows again."""

ENTRY_OVERHEAD_BYTES = 340
"""What a cached entry takes beside its key and value (measured)."""

LINK_QUEUE_BYTES_MAX = 4 << 20
"""Bulk waiting for one peer; beyond that it is shed, and sync brings it later."""

LINK_CONTROL_BYTES_MAX = 2 << 20
"""Control messages waiting for one peer: one that does not even read these is cut off."""

SEND_BYTES_MAX = 256 * 1024
"""One write to a link: large enough to be cheap, small enough for control to overtake bulk."""

RECEIVE_BYTES_MAX = 64 * 1024
"""One read from a link or a client."""

STRANGERS_MAX = 64
"""Connections that have not proved who they are; one more ends the oldest that has said nothing."""

HANDSHAKE_S = 5.0
"""From the first byte of a connection to an established link."""

LATE_MS_MAX = 10_000
"""A delay that is made on purpose: a longer one is a cut."""

LATE_BYTES_MAX = 8 << 20
"""What waits on a link that is slow on purpose: more than a window of a real one with a long way to go."""

CONNECT_S = 3.0
"""A joiner's TCP connect that takes longer will not succeed on the networks that we are made for."""

OWN_ADDRESS_S = 2.0
"""How often to look whether this machine still has the address that others dial."""

ROOM_S = 1.0
"""How often a node that could not begin looks whether its disk has room again."""

MEMBERS_ASKED_MAX = 8
"""So many members tell by the ways to them at which address this machine is best reached."""

BACKLOG_MAX = 4096
"""Connections that wait to be accepted; net.core.somaxconn may allow fewer. When a process is paused for long enough
for them to be full, it looks like a lost host: see net/unanswered.py."""

UNANSWERED_MAX = 64
"""Connections that are kept to processes that do not answer: as many as there are members in a mesh."""

CLOSE_S = 1.0
"""How long a connection stays open for the last words on it."""

ADDRESSES_OF_NAME_MAX = 8
"""Addresses of one name that are dialled, all at once."""

OWN_MACHINE_S = 0.2
"""How long the one of them that is on this machine waits for the others: a few round trips."""

JOIN_ATTEMPT_S = 5.0
"""One whole join conversation."""

CLIENT_REQUESTS_MAX = 1024
"""Unanswered requests of one client; beyond that its socket is not read."""

CLIENT_BYTES_MAX = 8 << 20
"""Unread answers of one client, and requests in flight; beyond that its socket is not read."""

CLIENTS_BYTES_MAX = 128 << 20
"""The same for all clients together; beyond that only clients are read that hold nothing yet."""

CLIENTS_TURN_S = 0.0001
"""After so long the links and timers have their turn before clients are served again: that is some five requests."""

CLIENTS_BURST_S = 0.05
"""A round of requests ends after so long, and the rest waits for the next one: a client may send a thousand
requests at once that take some milliseconds each, and peers expect to hear from this node. It is long enough for
quick requests to stay together: the puts of one read take 25 ms, and are one commit."""

REPLY_BYTES_MAX = 32 << 20
"""One reply to a Redis client. It is copied several times on its way to the socket."""

REPLY_BYTES_ALWAYS = 320 * 1024
"""A reply up to this size, which fits any one value, is served however much other clients leave unread."""

REQUEST_CPU_S = 0.5
"""CPU time of a Redis script, transaction or command with many arguments. All other clients wait meanwhile."""

REQUEST_CPU_S_PER_KEY = 0.00025
"""Additional time for each distinct key and each written row, so that bulk work finishes and an endless loop does
not get longer. Deleting a key from a script costs less than half of this."""

REQUEST_CPU_S_MAX = 3.0
"""The most that such a request can get. It is enough to delete 10,000 keys one by one on a slow machine."""

REQUEST_ELAPSED_S_MAX = 30.0
"""Real time for such a request. It only matters on a machine that is too busy to give the request its CPU time."""

KEEPALIVE_INTERVAL_S = 0.2
"""How often peers hear from a node during such a request. They begin to probe it after 0.7 s of silence."""

TRANSACTION_BYTES_MAX = 64 << 20
"""Memory for the queued commands and watched keys of one Redis transaction: twice what one commit can write."""

PATTERN_BYTES_MAX = 2100
"""A Redis glob pattern: enough to escape each byte of the longest key. Compiling it takes up to 20 ms."""

PATTERN_STEPS_MAX = 1 << 24
"""Byte comparisons for matching one pattern against one long field or member, in the worst case: about 50 ms."""

SUBSCRIBED_PATTERNS_BYTES_MAX = 1 << 20
"""All patterns to which the Redis clients of one node subscribe. Each message is matched against all of them."""

CLIENTS_MAX = 1024
"""Clients of the local socket at a time."""

ACCEPT_AGAIN_S = 0.1
"""The pause of a listener that has no file left for a connection: some will be freed."""

FILES_SPARED = 256
"""So many of the files that the daemon may open are for no client; at most a quarter."""

TURNED_AWAY_S = 30.0
"""For so long `health` tells that a client found no room."""

MESSAGE_BYTES_MAX = 1 << 20
"""One request of a client."""

CLOSE_WAIT_S = 2.0
"""How long a stopping daemon waits for acknowledgements of its goodbye."""

HANDOVER_S = 10.0
"""How long `leave` waits for peers to take over what only this node holds; a plain stop waits CLOSE_WAIT_S."""

FIRST_SYNC_S = 2.0
"""How long a node that was a member before waits for its first sync, until it is ready without it."""

NOT_READY_S = 5.0
"""After so long a new member that still waits for its first sync says what is missing; then after twice as long."""

NOT_READY_MAX_S = 300.0
"""It says so at least this often, so that whoever looks at the log hours later finds it."""

TTL_CACHE_BYTES_MAX = 64 << 20
"""The size of the local TTL cache: as much as the entries above SQLite may take."""

TTL_CACHE_ENTRIES_MAX = 100_000
"""Entries of that cache. Its keys are kept in order, which costs 10 us a new key at this size, ten times that at
ten times the size."""

TTL_CACHE_OVERHEAD_BYTES = 560
"""What an entry takes there beside its key and value (measured, each expiring in a second of its own)."""

TTL_CACHE_DEFAULT_TTL_MS = 300_000
"""How long a cached value stays when no time is given, and so how long it may be stale when nobody invalidates it."""

TTL_CACHE_SWEEP_MAX = 32
"""How many expired entries one call drops on the way: each costs 10 us."""

TTL_CACHE_SWEEP_S = 1.0
"""How often expired entries are looked for; they wait in buckets of one second, so more often finds none."""

TTL_CACHE_GLOB_KEYS_PER_S_MAX = 1_000_000
"""How many keys may be matched against globs: at 0.2 us each a flood of globs takes a fifth of a core."""

TTL_CACHE_GLOB_STEPS_PER_KEY = 500
"""A long key and a long glob count as one key for each so many byte comparisons that they may need."""

CLIENT_NOTICE_BYTES_MAX = 1 << 20
"""When a client has left so many bytes unread, further notifications are counted and not kept."""

TRACKED_MAX = 100_000
"""Keys of which it is remembered who has read them, once for each client. Whoever has read the oldest is told to read
it again."""

CLIENT_SUBSCRIPTIONS_MAX = 256
"""Subscriptions of one client at a time."""

LOCK_TTL_MS_MIN = 100
"""A shorter lease could be over before the answer that grants it."""

LOCK_TTL_MS_MAX = 24 * 3600 * 1000
"""The longest lease: so long others wait at most for a lock whose holder is dead."""

LOCK_LATE_SHARE = 0.02
"""A lock is taken over only when it has stood for this much longer than its lease: clocks may differ in their
pace."""

LOCKS_WATCHED_MAX = 10_000
"""Held locks that this node keeps an eye on for those who want them. One that it forgets is observed from anew."""

EVENTS_AT_ONCE_MAX = 500
"""How many events one subscriber is sent at a time: some 2 ms of work. The next follow when it has read them."""

DAMAGED_MAX = 1000
"""Keys of which it is remembered that their rows are damaged. One is enough to say so."""

LOSSES_MAX = 10
"""Losses of the disk that `health` tells of, the latest."""

CHECK_AT_START_BYTES_MAX = 64 << 20
"""A store up to this size is checked before anything is read from it, in a second or so. A larger one meanwhile."""

CHECK_AGAIN_S = 24 * 3600.0
"""How often the store is checked when nobody asks for it."""

CHECK_PAUSE_TIMES = 100
"""What a check has found is good for so many times as long as it took: so checks take a hundredth of a core."""

PROGRAM_MEMBERS_MAX = 12
"""Members that a program on another machine remembers. All of them can be dialled within REACH_S."""

NEXT_MEMBER_S = 0.25
"""How long a member has to answer such a program, before the next one is dialled, too."""

REACH_S = 4.0
"""How long it tries all of them: less than a call waits, so that it is told why nobody answers."""

MEMBERS_AGAIN_S = 1.0
"""The pause before it asks another member who there is."""

PROGRAM_SILENCE_S = 4.0
"""How long the machine of a program, or of its member, may leave questions unanswered. A lost packet or two pass."""

DISK_SLOW_S = 0.25
"""Syncs that take longer are told of. A disk that spins needs a tenth of that."""

DISK_ROOM_BYTES_MIN = 1 << 20
"""With less room a disk counts as full, unless it is tiny: one group of writes may be as large."""

DISK_STUCK_S = 5.0
"""When no commit has finished for this long, the node reports that it cannot vote: a vote would come too late."""

VOTING_CHECK_S = 0.5
"""How often a node checks whether it can vote. A multiple of the heartbeat interval, to save wake-ups."""

VOTER_UNREADY_S = 2.0
"""How long a voter may take to confirm its store or to catch up before it reports that. It is usually quick."""

DISK_TROUBLE_S = 60.0
"""How long a disk counts as slow or full when nothing says any more whether it is."""

STANDSTILL_S = 0.5
"""A process that has read no request for so long stood still: a client that hung up meanwhile has given up."""

HTTP_CLIENTS_MAX = 512
"""Connections of HTTP. For one more the oldest that asks nothing is closed; if there is none, the new one."""

HTTP_CLIENTS_SURE = 12
"""So many may use the files that are spared: the dashboard has to tell why others are turned away."""

HTTP_STREAMS_MAX = 256
"""Those of them that are streams, which never end: the rest is left for probes and requests."""

HTTP_LARGE_RESPONSES_MAX = 32
"""Responses above REPLY_BYTES_ALWAYS that are being sent at a time. A page of keys can be 3 MiB as JSON."""

HTTP_HEAD_BYTES_MAX = 32 * 1024
"""The line and the headers of a request that are waited for. The id of a stream names each node that has written."""

HTTP_WAIT_S = 75.0
"""For the head of a request, for its body, and for a client to take a piece of an answer. Longer than the minute
after which Prometheus scrapes again, and for which proxies keep a connection."""

HTTP_WRITE_ATTEMPTS_MAX = 32
"""How often a conditional write is tried while other writes change the key but leave its conditions true."""

HTTP_LINGER_S = 1.0
"""How long what a refused client still sends is dropped, so that it can read the refusal."""

HTTP_SEND_BUFFER_BYTES = 64 * 1024
"""What the kernel holds for a client that does not read; and from this size on a stream gathers no more."""

HTTP_BEAT_S = 10.0
"""A stream with nothing to tell sends a comment so often."""

METERED_MEMBERS_MAX = 64
"""With more, /metrics has no series for each: those of all nodes together grow with the square."""

# What operators ask for

TRAIL_BYTES_MAX = 6 << 20
"""What a node remembers of its last entries for `trace`: 20,000 that came one by one, 60,000 that came in groups."""

TRAIL_MARKS_TOLD_MAX = 200
"""How much of that it tells of one key: the latest."""

LOG_LINES_KEPT = 1000
"""The last lines of the log, for `logs`: days of a quiet node, and 4 MB at the very most."""

LOG_PAGE_CHARS_MAX = 48_000
"""Lines in one answer: those of 64 members have to fit into the answers to one request."""

RESTARTS_TOLD = 3
"""`doctor` tells of a member that has started so often."""

RESTARTS_APART_S = 600.0
"""But not where it ran for so long in between."""

LINE_SLOW_S = 0.5
"""A round trip from which on members call each other suspect. Half around the earth takes 0.3 s."""

LINE_RESENT_MIN, LINE_RESENT_SHARE = 20, 0.1
"""A line loses packets where so many of a link had to go again, and such a share."""

LINE_BAD_S = 30.0
"""For so long a line counts as bad when it was found so."""

EXAMINATION_S = 2.0
"""How long a node tries its disk and its ways to others for `doctor`, which waits for 4 s."""

EXAMINED_MEMBERS_MAX = 64
"""Members that it dials for that, at once; first those that are not alive."""

EXAMINATION_ASKERS_MAX = 100
"""Those who wait for one examination. More get no answer."""

DISK_ROOM_BYTES_LOW = 256 << 20
"""With less room, and less than a tenth, `doctor` calls a disk nearly full."""

IN_DOUBT_LONG_MS = 10_000
"""A transaction that is in doubt for longer is stuck: voters that reach each other finish one in a few seconds."""

# Bridges

KEPT_FILE_BYTES_MAX = 2 << 30
"""A file of `sql keep`: every member stores all its pages, and a bridge reads all of them when it starts."""

PAGES_COMMIT_BYTES_MAX = 160 * 1024
"""Packed pages of one commit, but for the last one: with a page of 64 KiB they are still one value."""

PAGES_COMMIT_KEYS_MAX = 400
"""Keys of one such commit, but for those of its last chunk: a transaction takes 1000."""

PAGE_LOG_BYTES_KEPT = 8 << 20
"""The log of changed pages, or an eighth of the file. A copy that is further behind compares all pages."""

PAGE_LOG_CHUNKS_KEPT = 10_000
"""The same in entries: minutes of a busy file."""

REIGNS_KEPT = 32
"""Earlier writers that the head of a file names. A copy from before them is saved, as nobody knows what it is."""

BRIDGE_BATCH_KEYS_MAX = 200
"""Rows or files that are brought in step at a time: so long the application waits for the lock of its database."""

BRIDGE_BATCH_BYTES_MAX = 512 * 1024
"""Values of one request of a bridge, but for the last one."""

ANCESTORS_KEPT = 8
"""Earlier versions that a version of a row or a file names. One that comes again from further back is a conflict."""

BRIDGED_BYTES_MAX = 232 * 1024
"""A file or a row: with its name and its ancestors it is one value, of which versions are kept."""

REPORTED_NAMES_MAX = 100
"""Files or rows that a bridge names in each list of its report, which is one value. The others are counted."""

FOLDER_PATHS_MAX = 100_000
"""Files and folders of `files`: what is known of each is in memory, and they are looked through within a second."""
