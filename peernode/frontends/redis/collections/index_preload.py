"""Loads the in-memory member indexes of the collections that a request needs, before the request runs.

A command, transaction or script blocks all other clients, and loading a large index takes seconds. Indexes are
therefore loaded beforehand in slices, between which other clients are served. An index that is still missing when
the request runs, for example for a key that a script does not declare, is loaded within the request's time limit.
"""

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from time import monotonic

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import COLLECTION_CACHE_BYTES_MAX

from ..commands.scripts import evaluate
from ..commands.table import COMMANDS
from ..lua.script_cache import SHA_COMMANDS
from ..resp.encoder import CommandError
from ..session import Command, RedisSession
from .collection import ROWS_PER_SLICE

SLICES_MAX = 5000
"""The maximum number of steps spent loading one index.

Even the largest index needs fewer, so the limit only ends a load that is repeatedly evicted from the cache.
"""
SLICE_S_MIN = 0.02
"""How long a slice loads indexes even if the poll iteration is over.

The request is routed again before each slice, which alone uses up the iteration if it has many keys.
"""
INDEXED_NAMES = frozenset(name for name, command in COMMANDS.items() if command.indexed is not None)


def load_indexes(
    session: RedisSession, command: Command, arguments: list[bytes], is_iteration_over: Callable[[], bool]
) -> Iterator[bool]:
    """Load the member indexes that a request needs, yielding False whenever other clients should run.

    Errors are ignored, because the command runs into them again and reports them.
    """
    context, collections = session.context, session.database.queries.collections
    keys, loaded_bytes = dict.fromkeys(indexed_keys(session, command, arguments)), 0
    resumed_s = monotonic()
    for key in keys:
        try:
            full_key = session.database.id, key
        except CommandError:
            return
        for _ in range(SLICES_MAX):
            if collections.load(full_key, context.time_ms, ROWS_PER_SLICE) is not False:
                break
            yield False
        else:
            return
        if len(keys) > 1:
            index = collections.index(full_key, context.time_ms)
            loaded_bytes += 0 if isinstance(index, RequestError) else index.memory_bytes
            if loaded_bytes > COLLECTION_CACHE_BYTES_MAX:
                return  # further indexes would evict the first ones
            if is_iteration_over() and monotonic() >= resumed_s + SLICE_S_MIN:
                yield False
                resumed_s = monotonic()


def indexed_keys(session: RedisSession, command: Command, arguments: list[bytes]) -> list[bytes]:
    """Return the keys of the collections whose member indexes a request is likely to need."""
    if command.indexed is None:
        return []
    if command.name == "exec":
        return [key for queued in session.queue or () for key in indexed_keys(session, *queued)]
    if command.run is evaluate:
        script = (
            session.frontend.scripts.find(session.user, arguments[1])
            if command.name in SHA_COMMANDS
            else None
        )
        if not mentions_indexed_command(script.text if script else arguments[1]):
            return []
    return command.keys_in(arguments)[command.indexed]


@lru_cache(maxsize=32)
def mentions_indexed_command(script: bytes) -> bool:
    """Return whether a script has a string literal that names a command which needs a member index."""
    return not INDEXED_NAMES.isdisjoint(re.findall(rb"""['"](\w+)(?=['"])""", script.lower()))
