"""Disk faults that lose data: restoring an older backup in several ways, or deleting files.

The hardest case involves a *blind* voter, one that has missed recent commits. It is partitioned away, a second
voter is backed up, and more transactions commit. The second voter is then restored and can reach only the blind
one. The two form a majority that lacks those commits, so data survives only if the restored voter detects its own
rollback.
"""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from peernode.client import PeernodeError
from peernode.sandbox import network_faults
from peernode.sandbox.node import TOTAL_LOSS

from ..waiting import wait_until
from .coordinated_clients import BANK
from .fault_injection import FaultInjector
from .lww_clients import DataLoss
from .plan import Fault

DATABASE = "store.sqlite*"
NON_DATA_FILES = frozenset({"daemon.log", "daemon.log.old", "faults.json", "sock"})
"""Files of the process or the test harness, which disk faults neither copy nor delete."""

REPLICATION_TIMEOUT_S = 3.0


# Fault steps. `fault.nodes` has the node whose disk is affected, followed by two others.


def prepare(injector: FaultInjector, fault: Fault) -> str:
    """For a `blind` fault, make its three nodes the voters and isolate the third so that it misses commits."""
    if "blind" not in fault.variant:
        return "no node is blind"
    through, blind = fault.nodes[1:]
    outcome = injector.set_voters(BANK, fault.nodes, through)
    injector.cluster.inject_faults(network_faults.partition([[blind]], injector.names), loss=TOTAL_LOSS)
    return f"{outcome}; {blind} is blind"


def copy(injector: FaultInjector, fault: Fault) -> str:
    """Back up a node's data directory while its daemon is stopped or paused, so that the files are consistent."""
    name = fault.nodes[0]
    if "copied-stopped" in fault.variant:
        stop(injector, name)
        copy_files(directory_of(injector, name), copy_of(injector, name))
        injector.start(name)
    else:
        injector.cluster.pause([name])
        copy_files(directory_of(injector, name), copy_of(injector, name))
        injector.cluster.resume([name])
    return "copied"


def restore(injector: FaultInjector, fault: Fault) -> str:
    what, _, ended, _ = fault.variant.split()
    end = stop if ended == "stopped" else kill
    return restart_with_data_loss(
        injector,
        fault,
        end,
        lambda directory: restore_files(directory, copy_of(injector, directory.name), what),
    )


def wipe(injector: FaultInjector, fault: Fault) -> str:
    """Delete a node's database or all its files. Without its keys it must be invited again as a new node."""
    if "directory" in fault.variant:
        injector.cluster.heal(fault.nodes[:1])
    return restart_with_data_loss(
        injector,
        fault,
        kill,
        lambda directory: delete_files(directory, "*" if "directory" in fault.variant else DATABASE),
    )


def rejoin(injector: FaultInjector, fault: Fault) -> str:
    injector.cluster.inject_faults(network_faults.partition([fault.nodes[:1]], injector.names), loss=0)
    injector.cluster.inject_faults(network_faults.partition([fault.nodes[2:]], injector.names), loss=0)
    return "all meet again"


# Helpers


def restart_with_data_loss(
    injector: FaultInjector,
    fault: Fault,
    end: Callable[[FaultInjector, str], None],
    change: Callable[[Path], None],
) -> str:
    """Stop a daemon, apply `change` to its data directory, and restart it.

    Depending on the fault, it can then reach all nodes, only the blind (outdated) voter, or none. Unreplicated
    writes may be lost, so this first waits until a peer has all writes accepted so far.
    """
    name, _, blind = fault.nodes
    since_ns = replicated_until_ns(injector, name)
    if since_ns is None:
        return "left out: no other node has what this one holds"
    end(injector, name)
    change(directory_of(injector, name))
    injector.losses.append(DataLoss(name, since_ns, time.monotonic_ns()))
    if "blind" in fault.variant or "alone" in fault.variant:
        side = [name, blind] if "blind" in fault.variant else [name]
        injector.cluster.inject_faults(network_faults.routes_between(name, blind), loss=0)
        injector.cluster.inject_faults(network_faults.partition([side], injector.names), loss=TOTAL_LOSS)
    return f"lost, {injector.start(name)}"


def replicated_until_ns(injector: FaultInjector, name: str) -> int | None:
    """Return a time up to which a peer has all of the node's writes, or None if no peer catches up in time."""
    until_s = time.monotonic() + REPLICATION_TIMEOUT_S
    times_ns: list[int] = []

    def is_over() -> bool:
        asked_ns = time.monotonic_ns()
        with (
            suppress(PeernodeError),
            injector.cluster.connect(name, timeout_s=REPLICATION_TIMEOUT_S) as client,
        ):
            peers = client.sync_status()["peers"]
            if any(peer["state"] == "alive" and peer["ahead"] == 0 for peer in peers):
                times_ns.append(asked_ns)
        return bool(times_ns) or time.monotonic() > until_s

    wait_until(is_over, 10 * REPLICATION_TIMEOUT_S)
    return times_ns[0] if times_ns else None


def kill(injector: FaultInjector, name: str) -> None:
    injector.down.add(name)
    injector.cluster.kill([name])


def stop(injector: FaultInjector, name: str) -> None:
    """Stop a daemon gracefully with SIGTERM."""
    injector.down.add(name)
    if pid := pid_of(injector, name):
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: pid_of(injector, name) is None, 30)


def pid_of(injector: FaultInjector, name: str) -> int | None:
    return next(node["pid"] for node in injector.cluster.nodes() if node["name"] == name)


def directory_of(injector: FaultInjector, name: str) -> Path:
    return injector.cluster.directory / name


def copy_of(injector: FaultInjector, name: str) -> Path:
    return injector.cluster.directory.parent / "copies" / name


# Files


def files(directory: Path, pattern: str = "*") -> list[Path]:
    return [file for file in sorted(directory.glob(pattern)) if file.name not in NON_DATA_FILES]


def copy_files(directory: Path, to: Path) -> None:
    shutil.rmtree(to, ignore_errors=True)
    to.mkdir(parents=True)
    for file in files(directory):
        shutil.copy2(file, to)


def delete_files(directory: Path, pattern: str) -> None:
    for file in files(directory, pattern):
        file.unlink()


def restore_files(directory: Path, old: Path, what: str) -> None:
    """Restore a backup. `what` may contain `database` to restore only that, and `in-place` to keep the inodes."""
    pattern = DATABASE if "database" in what else "*"
    if "in-place" not in what:
        delete_files(directory, pattern)
    subprocess.run(["cp", "-a", *files(old, pattern), directory], check=True)
