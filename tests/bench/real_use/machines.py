"""The scenarios that measure what wears out a small machine: writes, syncs, CPU time and reads."""

import os
import signal
import subprocess
from pathlib import Path

from ...e2e.bridges.running import pause_for
from ...e2e.harness.file_systems import can_mount, run
from ...e2e.harness.system_calls import read_calls
from ..servers import cpu_s
from .programs import peernode_mirror, shared_directories, value_of
from .rig import Figures, Rig, Unavailable, require
from .samples import create_orders, has, orders_in, query, sample
from .traffic import DAY_S

LAN = ("hub", "hub2")
WRITE_INTERVAL_S, SECTOR_BYTES = 10, 512
SYNC_CALLS = "fsync,fdatasync,syncfs,sync,sync_file_range"


def rare_write(rig: Rig, _program: str, origin: str) -> Figures:
    """Count what reaches the device, with the file system's journal and the work that the node has deferred."""
    if not can_mount("ext4"):
        raise Unavailable("this machine cannot mount an ext4 image")
    image, disk = rig.path(origin, "image"), rig.net.home / "dev"
    disk.mkdir(mode=0o700, exist_ok=True)
    run("truncate", "--size=3G", image)
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
    run("mount", "-o", "loop", image, disk)  # the end of the mount namespace detaches the loop device
    disk.chmod(0o700)
    rig.start_cluster((origin,))
    values = {f"key/{number}": os.urandom(100) for number in range(1000)}
    with rig.net[origin].connect() as client:
        client.put_many(values.items())
    rig.net[origin].terminate()  # applies the journal, so that the setup is not counted
    rig.net.respawn(origin)
    rig.net[origin].await_ready()
    rig.on_set_up()
    writes = max(1, round(4 * rig.plan.window_s / WRITE_INTERVAL_S))
    with rig.net[origin].connect() as client:
        pause_for(min(WRITE_INTERVAL_S, rig.plan.settle_s))
        before = device_bytes(disk)
        for key in list(values)[::27][:writes]:
            values[key] = os.urandom(100)
            client.put(key, values[key])
            pause_for(min(WRITE_INTERVAL_S, rig.plan.window_s))
        written = device_bytes(disk) - before
        assert all(value_of(client, key) == value for key, value in values.items())
    yield "", written / writes / 1e3


def device_bytes(disk: Path) -> int:
    """Sync a file system, and return the bytes that have been written to its device."""
    run("sync", "--file-system", disk)
    device = disk.stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
    return SECTOR_BYTES * int(statistics.split()[6])


def syncs(rig: Rig, _program: str, origin: str) -> Figures:
    """Count the syncs of the sending and the receiving bridge together."""
    require("strace")
    rig.start_cluster(LAN)
    directories = shared_directories(rig)
    files = {
        f"d{number // 100}/f{number}": os.urandom(500).hex().encode() for number in range(rig.scaled(2000))
    }
    for file, data in files.items():
        (directories[origin] / file).parent.mkdir(exist_ok=True)
        (directories[origin] / file).write_bytes(data)
    for name in LAN:
        strace = (
            "strace",
            "-f",
            "--seccomp-bpf",
            "-e",
            f"trace={SYNC_CALLS}",
            "-o",
            str(rig.path(name, "trace")),
        )
        rig.peernode(name, "files", directories[name], prefix=strace)
    for file, data in files.items():
        rig.wait(lambda file=file, data=data: has(directories["hub2"] / file, data), file)
    rig.on_set_up()
    pause_for(rig.plan.settle_s)
    rig.assert_running()
    yield "", sum(len(read_calls(rig.path(name, "trace"))) for name in LAN)


def backlog(rig: Rig, _program: str, _origin: str) -> Figures:
    rig.start_cluster(LAN)
    small, large = (row_cpu_s(rig, rig.scaled(rows)) for rows in (20_000, 200_000))
    yield "", large / small


def row_cpu_s(rig: Rig, rows: int) -> float:
    """Return the sender's CPU time for a row, over about 10,000 rows near the start of a table's first copy."""
    source = create_orders(rig.path("hub", f"{rows}.db"), rows)
    copy = create_orders(rig.path("hub2", f"{rows}.db"))
    options = ("--table", "orders", "--keyspace", f"orders{rows}")
    receiver = rig.peernode("hub2", "sql", "sync", copy, *options)
    sender = rig.peernode("hub", "sql", "sync", source, *options)
    first_rows, first_s = stop_at(rig, sender, copy, 1)
    assert first_rows < rows, "the copy has ended before its measurement"
    sender.send_signal(signal.SIGCONT)
    last_rows, last_s = stop_at(rig, sender, copy, min(rows, first_rows + rig.scaled(10_000)))
    receiver.send_signal(signal.SIGSTOP)
    assert orders_in(copy) <= orders_in(source)
    return (last_s - first_s) / (last_rows - first_rows)


def stop_at(rig: Rig, sender: subprocess.Popen[bytes], copy: Path, rows: int) -> tuple[int, float]:
    """Stop the sender when the copy has this many rows. Return all rows that it has sent, and its CPU time."""

    def count() -> int:
        return sum(found for (found,) in query(copy, "SELECT count(*) FROM orders"))

    rig.wait(lambda: count() >= rows, f"{rows} rows")
    sender.send_signal(signal.SIGSTOP)
    arrived = 0
    while arrived < (arrived := count()):
        pause_for(5)
    return arrived, cpu_s(sender.pid)


def idle_reads(rig: Rig, _program: str, origin: str) -> Figures:
    """Extrapolate what the receiving bridge reads in some minutes, from the page cache or the disk."""
    mirror, data = peernode_mirror(rig, origin, LAN), sample("random", rig.scaled(5 * 10**7), rig.cache)
    rig.apply(mirror.change("video", data))
    rig.on_set_up()
    pause_for(rig.plan.settle_s)
    pid, duration_s = rig.programs[-1].pid, 4 * rig.plan.window_s
    before = read_bytes(pid)
    pause_for(duration_s)
    rig.assert_running()
    yield "", (read_bytes(pid) - before) / len(data) * DAY_S / duration_s


def read_bytes(pid: int) -> int:
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["rchar"])
