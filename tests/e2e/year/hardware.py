"""The clocks, the disk and the link of one machine, as its processes see them. The real machine is not changed."""

import ctypes
import mmap
import time
from pathlib import Path

DISK_BYTES = 100 << 30
UPTIME_AT_START_S = 20


class Hardware(ctypes.Structure):
    """Settings in a file that each process of the machine maps, so that a change takes effect in all at once."""

    _fields_ = tuple(
        (name, ctypes.c_double)
        for name in (
            "wall_ahead_s",
            "monotonic_ahead_s",
            "slept_s",
            "is_synchronized",
            "boots",
            "events",
            "price_changes",
            "disk_used_share",
            "sync_delay_s",
            "download_s_per_byte",
        )
    )

    @classmethod
    def create(cls, path: Path) -> Hardware:
        path.write_bytes(bytes(cls(is_synchronized=True, disk_used_share=0.3)))
        with path.open("r+b") as file:
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))

    def reset(self) -> None:
        """Take a new boot id, and restart the monotonic clocks."""
        self.boots += 1
        self.monotonic_ahead_s = UPTIME_AT_START_S - time.monotonic()
        self.slept_s = 0


def patch_for(path: Path) -> str:
    """Return the code with which a process sees the hardware in this file."""
    return FAKE.format(path=str(path), fields=[name for name, _ in Hardware._fields_], disk_bytes=DISK_BYTES)


FAKE = """
import ctypes, mmap, os, pathlib, shutil, sys, time, uuid
class Hardware(ctypes.Structure):
    _fields_ = [(name, ctypes.c_double) for name in {fields}]
with open({path!r}, "r+b") as file:
    hardware = Hardware.from_buffer(mmap.mmap(file.fileno(), 0))

# The kernel stamps files with the real time, so the modules that judge the age of a file must see that too.
READERS_OF_FILE_TIMES = (".probes", ".sender_state", ".large.transfers", ".path_versions", ".restore_detection")
real_ns, read_clock = time.time_ns, time.clock_gettime
def wall_ns():
    is_real = sys._getframe(2).f_globals.get("__name__", "").endswith(READERS_OF_FILE_TIMES)
    return real_ns() + (0 if is_real else int(hardware.wall_ahead_s * 1e9))
time.time_ns = lambda: wall_ns()
time.time = lambda: wall_ns() / 1e9
time.monotonic = lambda: read_clock(time.CLOCK_MONOTONIC) + hardware.monotonic_ahead_s
time.clock_gettime = lambda clock: time.monotonic() + hardware.slept_s * (clock == time.CLOCK_BOOTTIME)

def with_boot_id(read, convert):
    boot_id = convert(str(uuid.uuid5(uuid.NAMESPACE_URL, {path!r} + str(hardware.boots))))
    return lambda path, *rest, **named: boot_id if path.name == "boot_id" else read(path, *rest, **named)
pathlib.Path.read_text = with_boot_id(pathlib.Path.read_text, str)
pathlib.Path.read_bytes = with_boot_id(pathlib.Path.read_bytes, str.encode)

def disk_usage(file, measure=shutil.disk_usage):
    used = int({disk_bytes} * hardware.disk_used_share)
    return measure(file)._replace(total={disk_bytes}, used=used, free={disk_bytes} - used)
def delayed(sync):
    return lambda file: time.sleep(hardware.sync_delay_s) or sync(file)
shutil.disk_usage = disk_usage
os.fsync, os.fdatasync = delayed(os.fsync), delayed(os.fdatasync)

from peernode.system import clock_sync
clock_sync.is_synchronized = lambda: bool(hardware.is_synchronized)
"""

RESTED_RATE_LIMITS = """
from peernode.features.leaves.token_bucket import TokenBucket
def allows(bucket, *arguments, allows=TokenBucket.allows):
    if getattr(bucket, "price_changes", None) != hardware.price_changes:
        bucket.price_changes, bucket._full_at_s = hardware.price_changes, 0.0
    return allows(bucket, *arguments)
TokenBucket.allows = allows
"""
"""Code that follows `FAKE` in a daemon. Real prices change hours apart, when a leaf may again report at once."""

FORGOTTEN_LEASES = """
from peernode.bridges.sql_keep.failover.roles import SqliteFailover
def count_loss(failover, count=SqliteFailover._count_loss):
    if getattr(failover, "events", None) != hardware.events:
        failover.events = hardware.events
        failover._losses_s.clear()
    count(failover)
SqliteFailover._count_loss = count_loss
"""
"""Code that follows `FAKE` under failover. Leases that expire in different events are days apart, and not minutes."""

THROTTLED_LINK = """
import trio
from peernode.net.tls_stream import TlsStream
def throttled(stream, *arguments, create=TlsStream.__init__, **named):
    create(stream, *arguments, **named)
    async def recv(size, *flags, receive=stream.socket.recv):
        data = await receive(min(size, 1 << 14), *flags)
        time.sleep(len(data) * hardware.download_s_per_byte)
        return data
    stream.socket.recv = recv
TlsStream.__init__ = throttled
"""
"""Code that follows `FAKE` in a daemon, and applies `download_s_per_byte` to its links."""
