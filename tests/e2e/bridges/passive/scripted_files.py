"""Runs a script against a database file that a sender reads."""

import os
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.passive import file_scan, reader
from peernode.bridges.sql_keep.passive.file_scan import FileScan
from peernode.bridges.sql_keep.passive.obstacles import NoSnapshot
from peernode.bridges.sql_keep.passive.probes import Stamp
from peernode.bridges.sql_keep.passive.reader import PassiveFile

from ....sim.mutation import wrap
from ....waiting import wait_until
from .application import SCHEMA, STATE, Application, insert, transaction
from .snapshots import Replica

WAL = "PRAGMA journal_mode=WAL"


class Scene:
    """A database of 200 kB with an open connection, and a reader that has not read it yet."""

    def __init__(self, stack, patch, setup):
        self.path, self.patch = Path(stack.enter_context(tempfile.TemporaryDirectory()), "till.db"), patch
        self._stack, self.scans = stack, 0
        self.file = stack.enter_context(closing(PassiveFile(self.path)))
        self.replica, self.app = Replica(self.file), self.start()
        self.app.run(f"{SCHEMA}; {transaction(insert(1500))}; {setup}")

        def count(run, *arguments):
            self.scans += 1
            return run(*arguments)

        wrap(patch, FileScan, "run", count)

    def start(self, path=None, query=""):
        self._stack.callback((app := Application()).close)
        app.open(path or self.path, "PRAGMA synchronous=OFF", query)
        return app

    def look(self):
        """Wait until the file's timestamps have settled, and try once. Return the state, or else the obstacle."""
        file = os.open(self.path, os.O_RDONLY)
        wait_until(lambda: Stamp.of(file).is_settled)
        os.close(file)
        return self.glance()

    def glance(self):
        self.file.hurry()
        self.file.refresh()
        try:
            return self.file.obstacle or self.replica.update()
        except NoSnapshot:
            raise AssertionError("committed: the pages of a new snapshot cannot be read") from None

    def expect_current(self):
        ((commits, cents, _),) = self.app.run(STATE)
        assert (found := self.look()) == (commits, cents), f"committed: {found} is not the last commit"
        assert not self.file.is_suspect, "trusted: a transaction was taken for a replacement"

    def expect(self, obstacle):
        assert (found := self.look()) == obstacle, f"committed: {found} instead of {obstacle}"

    def within_scan(self, script):
        scripts = [script]
        self.file.on_progress = lambda it: it.bytes_done > 100_000 and scripts and self.app.run(scripts.pop())


def scripted(setup=""):
    def decorate(script):
        def scenario():
            with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
                patch.setattr(file_scan, "VALIDATED_BLOCKS", 1)
                patch.setattr(reader, "LASTING_S", 0)
                patch.setattr(reader, "OVERWRITE_PAUSE_S", 0)
                script(Scene(stack, patch, setup))

        scenario.__name__ = script.__name__
        return scenario

    return decorate
