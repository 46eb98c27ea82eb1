"""Clusters that the cases of the contract share."""

from contextlib import contextmanager

import pytest

from ....waiting import wait_until
from ...harness.daemons import Daemon, cut, daemons_in
from ...harness.ordering import await_keyspaces


class Rig:
    """Connected daemons with a client ticket, and the coordinated keyspace `bank`, of which all are voters."""

    def __init__(self, daemons, names):
        self.daemons, self.all = daemons, daemons.start(names, may_be_cut=True)
        self.first = self.all[0]
        self.ticket = daemons.command("invite", "--client", "--node", names[0]).stdout.split()[-1]
        wait_until(lambda: all(daemon.state_of(name) == "alive" for daemon in self.all for name in names))
        with self.first.connect() as node:
            node.create_keyspace("bank", "coordinated", voters=list(names))
        await_keyspaces(self.all, "bank")

    def connect(self, form, *daemons, **options):
        return form.connect(*(daemons or self.all), ticket=self.ticket, **options)

    def isolate(self, victim: Daemon):
        for daemon in self.all:
            cut(
                daemon,
                *([other for other in self.all if other is not victim] if daemon is victim else [victim]),
            )

    def restore(self):
        """Heal all cuts, start the daemons that have ended, and wait until all are connected."""
        for daemon in self.all:
            cut(daemon)
        for daemon in self.all:
            if daemon.process.poll() is not None:
                daemon.start(listen=daemon.address)
        self.daemons.await_links()


@contextmanager
def rig_in(home, names):
    """Yield a `Rig`. Clients with its ticket keep their credential in a home directory of their own."""
    with daemons_in(home) as daemons, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PEERNODE_HOME", str(home / "elsewhere"))
        yield Rig(daemons, names)
