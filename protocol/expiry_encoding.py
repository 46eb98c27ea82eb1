"""The encoding of an entry's `expires_ms` and `refreshes` fields. No other module depends on their bit layout.

`expires_ms` holds the entry's kind and lifetime:

- 0: the entry lives until it is replaced.
- 1: a deleted counter.
- 2 to `TIME_MS_MAX`: the entry expires at that time.
- 2^60 + policy: a *versioned* entry, which lives as long as its siblings. They are stored in internal rows
  (kv/conflicts/siblings.py).
- 2^61 + generation: a counter (kv/counters/increment.py).
- 2^62 + (silence_s << 48) + run: an ephemeral entry, which lives as long as that run of its author
  (membership/node_ephemeral_keys.py).

`refreshes` relates the entry to another write:

- 0: the entry is an original write.
- An earlier timestamp: a TTL refresh, which keeps the value of the write with that timestamp.
- A timestamp later than its own: the entry is *lifted*. It ranks at that timestamp, while `hlc` remains the time of
  the client's write (antientropy/pre_horizon.py).
- 2^61 + any of these: the entry is also a counter. If it has an expiry time, its value holds its generation.
  Otherwise it is *weak*: its author only incremented or deleted the counter, and knew of no expiry.
"""

_VERSIONED = 1 << 60
_COUNTER = 1 << 61
_EPHEMERAL = 1 << 62
_COUNTER_FLAG = 1 << 61
_RUN_BITS = 48

TIME_MS_MAX = _VERSIONED - 1
GENERATION_BITS = 60
DELETED_MS = 1
VERSIONED_RANGE = range(_VERSIONED, _COUNTER)
"""The `expires_ms` values of entries whose siblings (concurrent values) are stored in internal rows."""

EARLIEST_HLC = 1
"""A timestamp before all writes. A counter created on an absent key uses it as the write that it refreshes."""

COUNTER_REFRESHES_MIN = _COUNTER_FLAG
"""The lowest `refreshes` value that marks a counter, for queries that search a table for counters."""


class Lifetime:
    """A mixin that decodes an entry's kind and lifetime from its `expires_ms` and `refreshes` fields."""

    __slots__ = ()
    expires_ms: int
    refreshes: int

    @property
    def refreshed_hlc(self) -> int:
        """The timestamp of the write whose value this entry keeps, or 0 if the entry is an original write."""
        return self.refreshes & _COUNTER_FLAG - 1

    def refreshes_for(self, timestamp: int) -> int:
        """Return `refreshes` with its timestamp replaced by `timestamp` (0 for none), keeping the counter flag."""
        return self.refreshes - self.refreshed_hlc + timestamp

    @property
    def has_expiry(self) -> bool:
        """Whether the entry expires at a fixed time, as opposed to never or when its author stops."""
        return 0 < self.expires_ms < _VERSIONED

    @property
    def is_ephemeral(self) -> bool:
        """Whether the entry lives only until its author stops or restarts."""
        return self.expires_ms >= _EPHEMERAL

    @property
    def is_counter(self) -> bool:
        return _COUNTER <= self.expires_ms < _EPHEMERAL or self.refreshes >= _COUNTER_FLAG

    @property
    def is_deleted_counter(self) -> bool:
        return self.expires_ms == DELETED_MS and self.refreshes >= _COUNTER_FLAG

    @property
    def is_weak(self) -> bool:
        """Whether this is a counter entry with no expiry time, which loses to other refreshes of the same write."""
        return self.refreshes >= _COUNTER_FLAG and not DELETED_MS < self.expires_ms < _VERSIONED

    @property
    def is_versioned(self) -> bool:
        """Whether the key's values are siblings that are stored in internal rows."""
        return _VERSIONED <= self.expires_ms < _COUNTER

    @property
    def run_and_silence(self) -> tuple[int, int]:
        """For an ephemeral entry, the author's run that owns it, and its silence timeout in seconds.

        The entry is hidden once its author has been silent for that long. A timeout of 0 means never.
        """
        return unpack_run_and_silence(self.expires_ms - _EPHEMERAL)


def versioned_expiry(policy: int) -> int:
    """Return the `expires_ms` that marks a key with siblings under this conflict policy."""
    return _VERSIONED + policy


def is_versioned_expiry(expires_ms: int) -> bool:
    return _VERSIONED <= expires_ms < _COUNTER


def counter_expiry(generation: int) -> int:
    """Return the `expires_ms` that marks a counter of this generation."""
    return _COUNTER + generation


def generation_in(expires_ms: int) -> int:
    """Return the counter generation that `counter_expiry` encoded in `expires_ms`."""
    return expires_ms - _COUNTER


def with_counter_flag(timestamp: int) -> int:
    """Return the `refreshes` value of an expiring or weak counter: `timestamp` plus the counter flag."""
    return _COUNTER_FLAG + timestamp


def without_counter_flag(refreshes: int) -> int:
    """Return the timestamp in a `refreshes` value."""
    return refreshes & _COUNTER_FLAG - 1


def ephemeral_expiry(run: int, silence_s: int) -> int:
    """Return the `expires_ms` of an ephemeral entry, given its author's run id and a silence timeout."""
    return _EPHEMERAL + pack_run_and_silence(run, silence_s)


def pack_run_and_silence(run: int, silence_s: int) -> int:
    """Pack a run id and a silence timeout into one integer. Watch tokens use this encoding too."""
    return (silence_s << _RUN_BITS) + run


def unpack_run_and_silence(packed: int) -> tuple[int, int]:
    return packed & (1 << _RUN_BITS) - 1, packed >> _RUN_BITS
