"""Returns the memory that a burst of work has left free, such as the first upload of a large file, to the system."""

from ..api.api import Api
from ..runtime.time_and_random import sleep_aligned
from ..system.memory import release_free_memory, resident_bytes

CHECK_INTERVAL_S = 10.0
GROWTH_BYTES_MIN = 1 << 20
"""How much the process must have grown before free memory is returned to the system again, which is costly."""


def start(api: Api) -> None:
    api.runtime.nursery.start_soon(release_after_growth)


async def release_after_growth() -> None:
    """Release the free memory whenever the process has grown and then stopped growing, until cancelled."""
    released = previous = 0
    while True:
        await sleep_aligned(CHECK_INTERVAL_S)
        resident = resident_bytes() or 0
        if released + GROWTH_BYTES_MIN < resident < previous + GROWTH_BYTES_MIN:
            release_free_memory()
            released = resident = resident_bytes() or 0
        released, previous = min(released, resident), resident
