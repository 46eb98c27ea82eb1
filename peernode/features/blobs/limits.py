"""The limits of storing and transferring blobs, each with its reason."""

CLIENT_BLOB_HANDLES_MAX = 1024
"""Uploads and pins of blobs that one connection holds open."""
BLOB_WAIT_MS_MAX = 10_000
"""How long one request waits for a blob to arrive or to be copied. A client repeats the request to wait longer."""
LEAF_BLOB_RETRY_MAX_S = 300.0
"""The longest delay before a leaf asks again for chunks that its member lacks. Each attempt costs traffic."""
BLOB_THREADS_MAX = 4
"""Threads that hash, read, write and sync chunks at the same time."""
BLOB_PACED_COMMITS_PER_S = 8
"""From this rate of small writes on, a node slows its blob transfers."""
BLOB_PACED_REST = 3
"""The pause after each chunk of a slowed transfer, as a multiple of the time that the disk took for it."""
BLOB_PACED_REST_MAX_S = 0.05
"""The longest pause after a chunk of a slowed transfer, and the pause of a client that reads chunk files."""
BLOB_PACED_SYNC_BYTES = 256 * 1024
"""How much of a chunk a slowed transfer writes between two syncs. A commit may wait for the disk behind that much."""
BLOB_FETCHES_MAX = 4
"""Blobs that a node fetches at the same time in the background."""
BLOB_URGENT_FETCHES_MAX = 16
"""Blobs that a node fetches at the same time, including those for which a read or a write waits."""
BLOB_RETRY_MIN_S = 0.05
"""The first delay before the members are asked again for missing chunks."""
BLOB_RETRY_MAX_S = 5.0
"""The longest such delay, plus `BLOB_RETRY_MIN_S` for each other blob that waits, which bounds the total rate."""
BLOB_STALLED_S = 3.0
"""A blob whose chunks no member has supplied for this long is reported as stuck."""
BLOB_SILENT_S = 60.0
"""Missing blobs are also reported as stuck if no chunk has arrived for this long, although no fetch has failed."""
BLOB_HUB_WAIT_S = 120.0
"""How long a node leaves it to another member to fetch a blob from a metered one, without any progress."""
BLOB_WAITS_MAX = 4096
"""Requests that wait for blobs at a time. A further one is answered without waiting, and its client repeats it."""
BLOB_RESUMABLE_CHUNKS_MAX = 100_000
"""Chunks of a keyspace's interrupted uploads that stay, so that the uploads can be resumed."""
BLOB_UPLOADS_MAX = 1024
"""Open uploads on one node."""
BLOB_PROMISES_MAX = 16_384
"""Blobs that a node keeps for the unfinished writes of other members."""
BLOB_SPARE_HOLDERS = 2
"""Members that a writer asks to hold a blob beyond those that it needs, so that a slow one delays nothing."""
BLOB_PREFETCH_CHUNKS = 16
"""Chunks of an unfinished upload that a member is asked to fetch in one request."""
BLOB_SLOW_REQUESTS_MAX = 8
"""Requests to one member that wait for its transfers. They must leave room for the requests that fetch chunks."""
BLOB_KEEP_WAIT_S = 0.25
"""How long a member waits for a promised blob to arrive before it reports its progress to the writer."""
BLOB_LINK_WAIT_S = 2.0
"""How long a request about a blob waits for a link to a particular member."""
BLOB_HANDOFF_S = 2.0
"""How long `leave` or a change of voters waits for other members to hold all blobs before it is refused."""
BLOB_POLL_S = 1.0
"""How often a node with blobs checks for promises to release and chunks to collect."""
BLOB_FILES_PER_JOB = 64
"""Chunk lists that a collection reads, or chunks that it deletes, in one step."""
BLOB_COLLECT_REST = 4
"""The pause after a collection of chunks, as a multiple of its duration."""
BLOB_AUDIT_S = 30.0
"""How often a node checks that the files of its blobs still exist."""
BLOB_AUDIT_REST = 500
"""The least interval between such checks, as a multiple of their duration."""
BLOB_AUDIT_CHUNKS = 4096
"""Files that such a check examines in one step."""
BLOB_AUDIT_KEYSPACES = 64
"""How many keyspaces the periodic check of chunk files handles as one batch, to save calls to worker threads."""
BLOB_SCRUB_S = 86_400.0
"""How often a node reads all chunks to verify their hashes."""
BLOB_SCRUB_REST = 20
"""The pause after verifying a chunk in the background, as a multiple of the time that it took."""
CHUNK_WINDOW = 4
"""Chunks of one blob that are requested or being stored at the same time."""
