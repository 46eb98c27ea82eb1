"""The reference of the limits that users meet: the rows of limits.toml, with their values from the code."""

import re
import tomllib
from pathlib import Path

from peernode import limits as runtime_limits
from peernode.bridges.files.path_versions import PATH_BYTES_MAX
from peernode.client.jobs import layout as job_limits
from peernode.features.leaves import limits as leaf_limits
from peernode.frontends.redis import lua
from peernode.frontends.redis.dispatch import QUEUED_MAX
from peernode.frontends.redis.pubsub_broker import PENDING_BYTES_MAX
from peernode.frontends.redis.shared_services import DATABASE_COUNT
from peernode.protocol import limits as protocol_limits
from peernode.protocol.config import Config
from peernode.protocol.core.blob_format import BLOB_CHUNKS_MAX

from .markdown import page, table

INTRODUCTION = """\
These are the limits that you can meet when you use peernode. They are fixed, unless a row names an option. The
[glossary](../glossary.md) defines the terms."""

VALUES = {
    **vars(protocol_limits),
    **vars(runtime_limits),
    **vars(leaf_limits),
    "BLOB_CHUNKS_MAX": BLOB_CHUNKS_MAX,
    "DATABASE_COUNT": DATABASE_COUNT,
    **{f"JOB_{name}": value for name, value in vars(job_limits).items()},
    "LUA_MEMORY_BYTES_MAX": lua.MEMORY_BYTES_MAX,
    "MESH_MEMBERS_MAX": Config(name="", address="").mesh_max,
    "PATH_BYTES_MAX": PATH_BYTES_MAX,
    "PENDING_BYTES_MAX": PENDING_BYTES_MAX,
    "QUEUED_MAX": QUEUED_MAX,
}
"""The constants that limits.toml can name."""

BYTE_UNITS = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
TIME_UNITS = ((86400, "d"), (3600, "h"), (60, "min"))


def text() -> str:
    blocks = [INTRODUCTION]
    for heading, limits in tomllib.loads(Path(__file__).with_suffix(".toml").read_text()).items():
        rows = ((subject, with_values(limit), effect) for subject, (limit, effect) in limits.items())
        blocks += [f"## {heading}", table(("What", "Limit", "What happens at the limit"), rows)]
    return page("Limits", "tests/reference/limits.toml and the code", blocks)


def with_values(template: str) -> str:
    """Replace each `{NAME}` with the value of that constant."""
    return re.sub(r"\{(\w+)\}", lambda found: with_unit(found[1], VALUES[found[1]]), template)


def with_unit(name: str, value: float) -> str:
    """Format a value in the unit that the name of its limit implies."""
    words = name.replace("_PER_S", "").split("_")
    rate = "/s" if "_PER_S" in name else ""
    if "BYTES" in words:
        size, unit = next((it for it in BYTE_UNITS if value % it[0] == 0), (1, "bytes"))
        return f"{int(value // size):,} {unit}{rate}"
    if "S" in words or "MS" in words:
        seconds = value / 1000 if "MS" in words else value
        if seconds < 1:
            return f"{seconds * 1000:g} ms"
        size, unit = next((it for it in TIME_UNITS if seconds % it[0] == 0), (1, "s"))
        return f"{seconds / size:,g} {unit}"
    return f"{value:,}{' characters' if 'CHARS' in words else rate}"
