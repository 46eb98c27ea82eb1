"""The limits of the links between leaves and members, each with its reason."""

LEAF_LINKS_MAX = 4
"""The most simultaneous links with one leaf's identity. Beyond this number, the oldest is closed.

There can be several if the leaf's machine was cloned, or if the leaf has given up a link that is still open here.
"""
LEAF_HANDSHAKES_MAX = 1024
"""The most leaves that may wait for their handshake. An eighth of the file descriptors is a further limit."""
LEAF_HANDSHAKES_PER_S = 100
"""The rate at which a member begins the handshakes of leaves. Each takes a few milliseconds of CPU time."""
LEAF_HANDSHAKE_S = 30.0
"""The timeout of a leaf's handshake, which includes its wait in the queue."""
LEAF_HANDSHAKE_WAIT_S = 15.0
"""How long a leaf may wait in the queue for its handshake before it is turned away.

Otherwise each leaf of a long queue would get its turn just before its handshake times out.
"""
LEAF_TURNS_MAX = 32
"""The most messages from leaf links that one iteration of the event loop handles.

With a limit of one, a busy client would starve the leaves.
"""
LEAF_WORK_S, LEAF_WORK_SHARE = 0.01, 0.8
"""After `LEAF_WORK_S` of work for leaf links, a daemon pauses that work.

The pause is long enough that such work takes at most `LEAF_WORK_SHARE` of the time.
"""
LEAF_PART_BYTES = 16_000
"""The most bytes of a payload in one frame of a leaf link, so that the frame fits into one TLS record."""
LEAF_WINDOW_BITS = 12
"""The base-2 logarithm of a leaf link's compression window. These 4 KiB take 44 kB of memory at each end."""
LEAF_QUEUE_BYTES_MAX = 32 << 20
"""The most unsent bytes on one leaf link.

Each channel limits its own queue, so only a faulty peer is disconnected by this.
"""
LEAF_BUFFERS_BYTES_MAX = 256 << 20
"""The most unsent and partly received bytes on all leaf links together.

Beyond it, the links with the most are closed.
"""
LEAF_ANSWER_BYTES_PER_S, LEAF_ANSWER_BURST_BYTES = 64 << 10, 1 << 20
"""The rate limit and burst size for the answers that one leaf link sends through a member to requesters.

Each request that the member forwards to the leaf adds enough allowance for one answer.
"""
LEAF_TRANSFERS_MAX = 128
"""The most simultaneous blob transfers between a member and leaves, in each direction. Each user has at most one."""
LEAF_BLOB_BYTES_PER_S = 20 << 20
"""The rate at which a member exchanges the content of blobs with the leaves of one user, in each direction."""
LEAF_CHUNK_COST_BYTES = 256 << 10
"""The least size that a chunk counts as in `LEAF_BLOB_BYTES_PER_S`, because each needs a file and a sync."""
LEAF_CHUNK_WAIT_S = 2.0
"""How long a request on a leaf link waits for a chunk that the daemon has yet to fetch or repair."""
LEAF_BLOB_RESUME_S = 3600.0
"""How long a member keeps the chunks of the last blob that a leaf has sent to a keyspace, so that it can resume."""
LEAF_BASE_CANDIDATES_MAX = 64
"""How many recent keys with blobs a member examines to find a similar blob for a leaf's new key."""
LEAF_REDIAL_S = 1.0
"""A leaf's first pause between dials, which doubles."""
LEAF_STABLE_S = 60.0
"""How long a leaf's link must have lasted for the pause between dials to return to `LEAF_REDIAL_S`."""
LEAF_REFUSED_PAUSE_MAX_S = 3600.0
"""The longest pause before a leaf dials a member again that has refused it, or whose version has no leaves."""
LEAF_MOVE_S = 86_400.0
"""How long a leaf stays with one member before it dials again, and prefers another."""
