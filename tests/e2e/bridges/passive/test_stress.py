"""A reader that stalls at random takes only committed states from an application that runs freely and is killed."""

import os
import sqlite3
from contextlib import closing, suppress
from random import Random

import pytest

from peernode.bridges import file_times
from peernode.bridges.sql_keep.passive import file_scan, recent_pages
from peernode.bridges.sql_keep.passive.obstacles import NoSnapshot
from peernode.bridges.sql_keep.passive.probes import Stamp
from peernode.bridges.sql_keep.passive.reader import PassiveFile

from ....sim.mutation import wrap
from ....waiting import wait_until
from ..running import pause_for, repeating
from .application import SCHEMA, STATE, Application, insert, transaction
from .snapshots import Replica

COMMITS, TICK_NS = 150, 200_000_000
MODES = "DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF", "WAL"
SETUPS = [
    *(f"{mode} {it}" for mode in MODES for it in ("long", "short")),
    *(f"{mode} exclusive" for mode in ("DELETE", "PERSIST", "MEMORY", "WAL")),
    *("DELETE dotfile", "MEMORY dotfile", "DELETE mmap", "WAL mmap", "WAL shared", "WAL limit", "ANY short"),
    *("DELETE hidden", "WAL hidden", "WAL hidden short"),
    *("DELETE coarse", "MEMORY short coarse", "DELETE exclusive coarse", "WAL short coarse"),
]
"""`hidden` writes by a name in another directory, and `shared` has a second, idle program.

`coarse` rounds timestamps to `TICK_NS`.
"""


class Workload:
    """Random work for an application. `committed` has each state that it has seen after a commit or a start."""

    def __init__(self, path, setup, random):
        self._path, self._setup, self._random = path, setup, random
        self.committed = []
        self.app = Application()
        self._connect()

    def step(self):
        random, setup, draw = self._random, self._setup, self._random.random()
        if draw < 0.75:
            self._run(transaction(*self._changes(random.choice((1, 1, 1, 5, 600)))))
        elif draw < 0.82 and setup[0] != "OFF":
            self._run("; ".join(("BEGIN", *self._changes(600))))
            pause_for(random.uniform(0, 0.06))
            self._run("ROLLBACK")
        elif draw < 0.85:
            size = f"PRAGMA page_size={random.choice((1024, 4096, 65536))};" * (
                setup[0] not in ("WAL", "ANY")
            )
            self._run(f"PRAGMA auto_vacuum={random.randrange(2)}; {size} VACUUM")
        elif draw < 0.94:
            self._run(f"PRAGMA wal_checkpoint({random.choice(('PASSIVE', 'RESTART', 'TRUNCATE'))})")
        elif not {"MEMORY", "OFF", "hidden", "dotfile"} & {*setup}:  # these do not survive a crash
            self.app.send("run", transaction(*self._changes(600)))
            pause_for(random.uniform(0, 0.01))
            self.app.kill()
            pause_for(random.uniform(0, 0.05))
            self.app = Application()
            self._connect()
        self._note()
        if reopens := "short" in setup or random.random() < 0.03:
            self.app.disconnect()
        pause_for(random.choice((0, 0, 0.003, 0.03, 0.06)))
        if reopens:
            self._connect()

    def _changes(self, rows):
        first = self._random.randrange(2000)
        span = f"WHERE id BETWEEN {first} AND {first + rows}"
        statements = (
            insert(rows, self._random.choice((50, 50, 5000 // rows))),
            f"UPDATE sale SET cents = cents + 1 {span}",
            f"DELETE FROM sale WHERE id IN (SELECT id FROM sale LIMIT {rows} OFFSET {first // 2})",
        )
        return self._random.choices(statements, k=self._random.randint(1, 3))

    def _connect(self):
        setup, random = self._setup, self._random
        mode = random.choice((*MODES[:3], "WAL")) if setup[0] == "ANY" else setup[0]
        pragmas = {
            "locking_mode": "EXCLUSIVE" if "exclusive" in setup else "NORMAL",
            "journal_mode": mode,
            "synchronous": random.choice(("OFF", "OFF", "NORMAL", "FULL")),
            "secure_delete": random.randrange(2),
            "cache_size": 10,
            "wal_autocheckpoint": random.choice((20, 200, 1000)),
            "mmap_size": 1 << 27 if "mmap" in setup else 0,
            "journal_size_limit": 20000 if "limit" in setup else -1,
        }
        self.app.open(self._path, query="vfs=unix-dotfile" * ("dotfile" in setup))
        self._run("; ".join(f"PRAGMA {name}={value}" for name, value in pragmas.items()))
        self._note()

    def _run(self, script):
        result = self.app.run(script)
        assert not isinstance(result, str), f"application: {result}"
        return result

    def _note(self):
        self.committed.append(tuple(self._run(STATE)[0][:2]))


def rounded(stamp):
    return stamp._replace(
        mtime_ns=stamp.mtime_ns // TICK_NS * TICK_NS + 1, ctime_ns=stamp.ctime_ns // TICK_NS * TICK_NS + 1
    )


@pytest.mark.long(except_for=["DELETE long", "WAL short"])
@pytest.mark.parametrize("setup", SETUPS)
def test_every_snapshot_was_committed(setup, tmp_path, monkeypatch):
    """The snapshots come in order, none is taken for a replacement, and the last commit arrives."""
    random, path, seen, words = Random(setup), tmp_path / "till.db", [], setup.split()
    with closing(sqlite3.connect(path)) as database:
        database.executescript(f"{SCHEMA}; {transaction(insert(2000))}")
    if "hidden" in words:
        (tmp_path / "container").mkdir()
        os.link(path, tmp_path / "container/till.db")
    workload = Workload(tmp_path / "container/till.db" if "hidden" in words else path, words, Random(setup))
    idle, file = Application(), PassiveFile(path)
    if "shared" in words:
        idle.open(path, STATE)
    replica = Replica(file)

    def stall(pread, descriptor, size, offset):
        if random.random() < (0.02 if size in (96, 100, 1 << 16) else 0.001):
            pause_for(random.choice((0.001, 0.005, 0.03)))
        return pread(descriptor, size, offset)

    def read():
        nonlocal file, replica
        if random.random() < 0.02:
            file.close()
            mark, file = file.mark, PassiveFile(path)
            file.mark, replica = mark, Replica(file)
        file.hurry()
        file.audit()
        file.refresh()
        assert not file.is_suspect
        with suppress(NoSnapshot):
            if file.obstacle is None and file.changed:
                seen.append(replica.update())

    wrap(monkeypatch, os, "pread", stall)
    if "coarse" in words:
        monkeypatch.setattr(file_times, "SETTLE_NS", 2 * TICK_NS)
        wrap(monkeypatch, Stamp, "of", lambda of, descriptor: rounded(of(descriptor)))
    monkeypatch.setattr(file_scan, "VALIDATED_BLOCKS", 2)
    monkeypatch.setattr(recent_pages, "RECENT_BYTES_MAX", 1 << 17)
    try:
        with repeating(read, pause_s=0.002):
            while workload.committed[-1][0] < COMMITS or len(seen) < 10:
                workload.step()
        workload.app.disconnect()
        wait_until(lambda: read() or seen[-1] == workload.committed[-1], what="the last commit")
    finally:
        for app in (workload.app, idle):
            app.kill()
        file.close()
    print(f"{len(seen)} snapshots of {workload.committed[-1][0]} commits")
    assert {*seen} <= {*workload.committed} and seen == sorted(seen)
