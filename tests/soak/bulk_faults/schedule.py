"""One schedule: start a transfer, stop it halfway, inject faults, let it continue, and check the outcome.

A transfer of a few megabytes is too short to hit by timing. The process that receives the bytes is therefore run in
small steps with SIGSTOP and SIGCONT, until its disk shows that it has some of them and lacks others. The faults are
injected while it is stopped. If the transfer ends within one step, it does not count, and another one is started.
"""

import os
import signal
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

from peernode.client import PeernodeError
from peernode.sandbox.network_faults import partition
from peernode.sandbox.node import TOTAL_LOSS
from peernode.text.progress import progress_text
from tests.e2e.bridges.running import NODES, pause_for, repeating
from tests.e2e.harness.clusters import value
from tests.waiting import DEADLINE_S, wait_until

from .machines import Machines, allocated_bytes, filled, freeze
from .workloads import MIB, TEMPORARY_FILES, WORKLOADS, Workload, delete_files

FAULTS = ("corruption", "partition", "daemon kill", "bridge kill", "low disk", "full disk", "full user disk")
"""In the order of injection. They end in reverse, because healing and restarting write to the data directory."""
STAGES = {
    "files": ("upload", "fetch", "fetch", "write"),
    "acks": ("upload", "fetch"),
    "keep": ("upload", "fetch"),
}
"""Where a transfer can be stopped: in the sender's daemon, in the receiver's daemon, or in the receiver's bridge."""
STEP_S, STEP_GROWTH, STEP_MAX_S = 0.001, 1.02, 0.05
"""The steps grow, because on a busy machine the shortest ones leave a process almost no time for the transfer."""
TRANSFERS_MAX = 50
LOW_DISK_BYTES = 16 * MIB
"""Free space that is ample for small writes, but less than the reserve that chunks must leave."""
SPACE_RETURNS_S = 120.0


class Schedule(NamedTuple):
    seed: int
    workload: str
    stage: str
    sender: str
    receiver: str
    faults: dict[str, str]
    """The node that each fault hits."""
    lasting_s: float

    @classmethod
    def from_seed(cls, seed: int) -> Schedule:
        rng = Random(seed)
        (workload,) = rng.choices(("files", "acks", "keep"), (7, 2, 1))
        stage, ends = rng.choice(STAGES[workload]), rng.sample(NODES, 2)
        weights = dict(zip(FAULTS, (2, 3, 4, 3, 1, 2, 1), strict=True))
        if stage != "fetch":
            weights["corruption"] = 0
        if workload == "acks":
            weights["bridge kill"] = weights["full user disk"] = 0
        chosen = rng.choices(FAULTS, list(weights.values()), k=rng.choice((1, 1, 2, 3)))
        stopped = ends[stage != "upload"]
        faults = {it: rng.choice((stopped, *ends)) for it in FAULTS if it in chosen}
        if "full disk" in faults:
            faults.pop("low disk", None)
        return cls(seed, workload, stage, *ends, faults, rng.choices((0.3, 1.0, 5.0), (12, 7, 1))[0])

    def __str__(self) -> str:
        faults = ", ".join(f"{fault} on {node}" for fault, node in self.faults.items())
        return f"seed {self.seed}: {self.workload} {self.sender} to {self.receiver}: {faults} in the {self.stage}"


def play(machines: Machines, schedule: Schedule) -> str:
    """Play a schedule, and return how far the transfer was when the faults hit."""
    rng = Random(f"data {schedule.seed}")
    for _ in range(TRANSFERS_MAX):
        workload = WORKLOADS[schedule.workload](machines, schedule.sender, schedule.receiver, rng)
        transfer = Transfer(machines, schedule, workload, rng)
        # `closing` lets the reader's failure take precedence over the timeout that it causes in `finish`.
        with closing(workload), closing(ExitStack()) as reader:
            reader.enter_context(repeating(workload.check_visible, pause_s=0.01))
            workload.start()
            if bytes_done := transfer.stop_halfway():
                transfer.continue_with_faults()
            workload.finish()
        transfer.check_aftermath()
        if bytes_done:
            return progress_text(bytes_done, workload.size - bytes_done)
    raise AssertionError(f"none of {TRANSFERS_MAX} transfers could be stopped halfway")


def check_space_returns(machines: Machines) -> None:
    """Delete the remaining large files, and wait until no chunk and no temporary file is left on any disk."""

    def leftovers() -> list[Path]:
        chunks = (os.walk(machines.chunk_root(node)) for node in NODES)
        temporary = (it for node in NODES for it in machines.shared(node).glob(TEMPORARY_FILES))
        paths = [
            *temporary,
            *(Path(parent, it) for walk in chunks for parent, _, names in walk for it in names),
        ]
        return list(filter(allocated_bytes, paths))

    delete_files(machines, list(machines.files), "n1")
    try:
        wait_until(lambda: not leftovers(), SPACE_RETURNS_S, "the disk space to return")
    except AssertionError as failure:
        failure.add_note(
            f"{len(leftovers())} files are left, in { ({str(it.parents[1]) for it in leftovers()}) }"
        )
        raise
    wait_until(lambda: not any(map(machines.unnamed_bytes, NODES)), what="the bridges to close their files")


class Transfer:
    """Observes the transfer of one workload on the disks, and injects the faults of a schedule into it."""

    def __init__(self, machines: Machines, schedule: Schedule, workload: Workload, rng: Random) -> None:
        self._machines, self._schedule, self._workload, self._rng = machines, schedule, workload, rng
        self._node = node = schedule.sender if schedule.stage == "upload" else schedule.receiver
        self._old_chunks = {name for it in NODES for name in machines.chunks(it)}
        is_bridge = schedule.stage == "write"
        self._pid = workload.bridges[node].process.pid if is_bridge else machines.daemon_pid(node)
        self._idle_ns = self._changed_ns()
        self._acknowledged: list[str] = []

    def stop_halfway(self) -> int:
        """Stop the receiving process, and return the bytes that it has. Return 0 if the transfer was too fast."""
        size, until_s = self._workload.size, time.monotonic() + DEADLINE_S
        wanted, step_s = self._rng.randrange(MIB // 4, size // 2), STEP_S
        while time.monotonic() < until_s:
            if self._has_begun():
                freeze(self._pid)
                if wanted <= (bytes_done := self._bytes_done()) < size:
                    return bytes_done
                os.kill(self._pid, signal.SIGCONT)
                if bytes_done >= size:
                    return 0
                step_s = min(step_s * STEP_GROWTH, STEP_MAX_S)
            pause_for(step_s)
        raise AssertionError(f"the transfer has reached only {self._bytes_done()} bytes without any fault")

    def continue_with_faults(self) -> None:
        faults = self._schedule.faults
        with ExitStack() as undo:
            for fault, node in faults.items():
                self._inject(fault, node, undo)
            self._resume()
            pause_for(self._schedule.lasting_s)
            for node in NODES:
                if node != faults.get("daemon kill"):
                    self._write_small_key(node)

    def check_aftermath(self) -> None:
        """Check that all nodes converge and have the small writes, and that no process has exited by itself."""
        self._machines.wait_until_in_sync(*NODES)
        for node, bridge in self._machines.mirrors.items():
            assert bridge.process.poll() is None, bridge.output
            with self._machines.connect(node) as client:
                lost = [key for key in self._acknowledged if value(client, key) != b"small"]
                assert not lost, f"{node} lacks the acknowledged writes {lost}"

    def _has_begun(self) -> bool:
        """Return whether the process has written anything. This is cheaper than listing its chunks."""
        return (
            self._bytes_done() > 0 if self._schedule.stage == "write" else self._changed_ns() != self._idle_ns
        )

    def _changed_ns(self) -> int:
        try:
            return (self._machines.chunk_root(self._node) / "tmp").stat().st_mtime_ns
        except FileNotFoundError:
            return 0

    def _bytes_done(self) -> int:
        if self._schedule.stage != "write":
            return sum(map(allocated_bytes, self._new_chunks(self._node).values()))
        directory = self._machines.shared(self._node)
        with suppress(FileNotFoundError):
            if all((directory / name).stat().st_size == len(it) for name, it in self._machines.files.items()):
                return self._workload.size
        return self._machines.unnamed_bytes(self._node)

    def _new_chunks(self, node: str) -> dict[str, Path]:
        return {
            name: path for name, path in self._machines.chunks(node).items() if name not in self._old_chunks
        }

    def _inject(self, fault: str, node: str, undo: ExitStack) -> None:
        machines, cluster = self._machines, self._machines.cluster
        match fault:
            case "corruption":
                self._corrupt_chunk(node)
            case "partition":
                routes = partition([[node], [it for it in NODES if it != node]], NODES)
                cluster.inject_faults(routes, loss=TOTAL_LOSS)
                undo.callback(cluster.heal)
            case "daemon kill":
                cluster.kill([node])
                undo.callback(cluster.restart, [node])
            case "bridge kill":
                self._workload.bridges[node].kill()
                undo.callback(self._workload.bridges[node].start)
            case "low disk":
                undo.enter_context(filled(machines.data_dir(node), LOW_DISK_BYTES))
            case "full disk":
                undo.enter_context(filled(machines.data_dir(node)))
            case "full user disk":
                undo.enter_context(filled(machines.user_disk(node)))

    def _resume(self) -> None:
        faults = self._schedule.faults
        if faults.get("bridge kill" if self._schedule.stage == "write" else "daemon kill") == self._node:
            return
        os.kill(self._pid, signal.SIGCONT)
        if "partition" in faults and self._node not in (faults.get("full disk"), faults.get("daemon kill")):
            self._machines.cluster.resume([self._node])  # until now, only the other nodes drop packets

    def _corrupt_chunk(self, node: str) -> None:
        """Alter, truncate or delete a chunk that another node has too, preferably one that the receiver lacks."""
        own = self._new_chunks(node)
        copied = own.keys() & {name for it in NODES if it != node for name in self._new_chunks(it)}
        name = self._rng.choice(sorted(copied - self._new_chunks(self._schedule.receiver).keys() or copied))
        self._machines.damaged[node].add(name)
        data = own[name].read_bytes()
        if damaged := self._rng.choice((data[:-1] + bytes([data[-1] ^ 1]), data[: len(data) // 2], None)):
            own[name].write_bytes(damaged)
        else:
            own[name].unlink()

    def _write_small_key(self, node: str) -> None:
        """Write a key during the faults. Only a disk without any free byte may refuse it."""
        key = f"small/{self._schedule.seed}/{node}"
        with self._machines.connect(node) as client:
            try:
                client.put(key, "small")
            except PeernodeError as error:
                if error.code != "storage_full" or self._schedule.faults.get("full disk") != node:
                    raise
            else:
                self._acknowledged.append(key)
