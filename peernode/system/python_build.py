"""Reports the Python version, and detects unoptimized builds.

The interpreter limits write throughput, and how it was built changes that by a fifth.
"""

import sys
lazy import sysconfig

ADVICE = (
    "this Python was built without optimizations; one from conda-forge or uv needs up to a third less CPU"
)


def version() -> str:
    return sys.version.split()[0]


def is_slow() -> bool:
    """Return whether this Python was built without optimizations, as pyenv does by default.

    A distribution's Python under /usr is assumed to be optimized, although its build settings do not show it.
    """
    return sys.base_prefix != "/usr" and "--enable-optimizations" not in (
        sysconfig.get_config_var("CONFIG_ARGS") or ""
    )
