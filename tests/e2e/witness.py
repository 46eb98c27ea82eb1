"""python -m tests.e2e.witness: two machines and a witness, each killed, cut off and set back in turn, under load.

How long until a lock, a transaction and a primary work again, and is anything lost? `--keys` writes so many first.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

from peernode.client import Client, PeernodeError

from ..waiting import wait_until
from .daemons import Daemon, Daemons, cut, daemons_in
from .primary import STOCK, Writers, lost, shared_fences

BANK = "bank"
PATIENCE_S = 30.0


def begin(daemons: Daemons) -> list[Daemon]:
    """a, b and the witness w, with a keyspace of each kind that has voters."""
    for name in "abw":
        daemons(name).faults.write_text("{}")
        daemons.all[-1].start(
            *(("--seed", daemons.all[0].address) if name != "a" else ()), *["--witness"] * (name == "w")
        )
    daemons.meet()
    with daemons.all[0].connect() as client:
        client.create_keyspace(STOCK, "primary")
        client.create_keyspace(BANK, "coordinated")
        until_all_works(client)
    return daemons.all


def until_all_works(client: Client) -> float:
    """Seconds until a lock, a transaction and a write to the primary were answered."""
    began_s = time.monotonic()

    def works() -> bool:
        with suppress(PeernodeError):
            client.release(client.acquire(f"lock {time.monotonic()}"))
            for keyspace in (BANK, STOCK):
                client.put("probe", "", keyspace=keyspace)
            return True
        return False

    wait_until(works, PATIENCE_S, "locks, transactions and the primary")
    return time.monotonic() - began_s


@contextmanager
def failing(daemons: Daemons, victim: Daemon, how: str) -> Iterator[None]:
    """After the block all is well again. Who is `restored` then has a folder from before it."""
    others, copy = [it for it in daemons.all if it is not victim], victim.home / "copy"
    if how == "cut":
        cut(victim, *others), [cut(it, victim) for it in others]
    else:
        victim.kill()
    yield
    if how == "restored":
        shutil.copytree(victim.folder, copy, ignore=shutil.ignore_patterns("sock"))
        victim.start()
        daemons.meet()
        victim.kill()
        shutil.rmtree(victim.folder)
        copy.rename(victim.folder)
    [cut(it) for it in daemons.all] if how == "cut" else victim.start()
    for daemon in daemons.all:
        with daemon.connect() as client:
            wait_until(lambda it=client: it.health()["healthy"], PATIENCE_S, f"{daemon.name} to be healthy")
            if daemon.name != "w":
                until_all_works(client)


def play(daemons: Daemons, faults: tuple[str, ...]) -> tuple[dict[str, float], list[str]]:
    """The seconds that each fault has cost, and what was wrong."""
    full, took_s = SimpleNamespace(all=daemons.all[:2]), {}
    with Writers(full) as writers:
        for how in faults:
            for victim in daemons.all:
                with next(it for it in full.all if it is not victim).connect() as client:
                    if victim.name != "w":
                        client.primary(STOCK, victim.name)
                    with failing(daemons, victim, how):
                        took_s[f"{victim.name} {how}"] = until_all_works(client)
    return took_s, [*lost(full, writers.acknowledged), *shared_fences(daemons)]


def folder_bytes(daemon: Daemon) -> int:
    return sum(it.stat().st_size for it in daemon.folder.iterdir())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.witness", description=__doc__)
    parser.add_argument("--keys", type=int, default=0)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        a, _, w = begin(daemons)
        with a.connect(PATIENCE_S) as client:
            client.put_many((f"key/{number}", "value") for number in range(keys))
            wait_until(lambda: client.sync_status()["in_sync"], 10 * PATIENCE_S)
        took_s, wrong = play(daemons, ("killed", "cut", "restored"))
        for fault, seconds in took_s.items():
            print(f"{fault}: all works again after {seconds:.2f} s")
        print(
            f"beside {keys} keys the witness has {folder_bytes(w) / 1e6:.1f} MB, a has {folder_bytes(a) / 1e6:.1f}"
        )
    print("\n".join(wrong) or "nothing lost, and no fence shared")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
