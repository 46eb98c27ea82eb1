"""The limits of the daemon that clients check before they send a request."""

KEY_BYTES_MAX = 1024
"""The size of a key."""
VALUE_BYTES_MAX = 256 * 1024
"""The size of a value. Larger data is stored as a blob."""
TTL_MS_MAX = 100 * 365 * 24 * 3600 * 1000
"""The longest time to live, a hundred years."""
TIME_MS_MAX = (1 << 60) - 1
"""The latest time at which a field of a hash can expire."""
REQUEST_BYTES_MAX = 1 << 20
"""The daemon's request size limit.

The client must not import the daemon's constant, so a test checks that the two are equal.
"""
REQUEST_VALUES_MAX = 32 * 1024
"""The elements of all lists and maps in one request."""
LIST_ELEMENTS_MAX = 4096
"""The elements of one list or map in a request."""
PASSWORD_FILE_BYTES_MAX = 4096
"""The size of a password file. A larger file was named by mistake, and is not sent to the daemon."""
CHUNK_BYTES_MAX = 960 * 1024
"""The size of one chunk of a blob."""
CHUNKS_IN_FLIGHT_MAX = 4
"""The chunks that an upload or a read of a blob has pending. An upload buffers as many more while it offers them."""
OFFERED_CHUNKS_MAX = 32
"""The chunks in one `blob.offer`. The daemon verifies those that it has before it responds."""
RESPONDER_REQUESTS_MAX = 10_000
"""The requests that a responder queues while they wait for permits.

Beyond this number, the oldest request of the requester with the longest queue is dropped.
"""
RESPONDER_BYTES_MAX = 64 << 20
"""The total data of a responder's queued requests, and separately of the answers that are not yet confirmed."""
