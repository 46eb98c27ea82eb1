"""Flips one bit at a time in the files of a stopped node, and checks the node after a restart.

    python -m tests.soak.bit_flips --flips 300

The node must never return a wrong value, or an incomplete listing without reporting the loss. With a peer it must
also recover all data. A third of the flips are at random positions, a third are in SQLite page headers and cell
pointers, and a third are in the records of the journal.
"""

import argparse
import json
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from peernode.client import Client, Conflict, PeernodeError

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..e2e.harness.journal import NEVER_APPLIES
from ..e2e.harness.patched_daemon import patched
from ..waiting import wait_until

CONTENTS = {b"key/%04d" % number: b"value %d" % number for number in range(3000)}
LATE_KEYS = 100
"""The number of keys that exist only in the WAL, and also the number of those that exist only in the journal."""
JOURNALS = ("store.sqlite.journal-0", "store.sqlite.journal-1")
PAGE_BYTES = 4096
FILES = (
    "store.sqlite",
    "store.sqlite-wal",
    "store.sqlite-shm",
    *JOURNALS,
    "node.key",
    "chain.pem",
    "issuing.pem",
)
"""The files to corrupt. Those with addresses are excluded, or a daemon could dial a host outside the test."""


class BitFlipHarness:
    """A node whose files are restored before each bit flip, and optionally a peer with the same data."""

    def __init__(self, daemons: Daemons, *, has_peer: bool) -> None:
        self._daemons, self._has_peer = daemons, has_peer
        self.node = daemons.start("ab" if has_peer else "a")[0]
        pairs = list(CONTENTS.items())
        with self.node.connect() as client:
            client.put_many(pairs[: -2 * LATE_KEYS], acks=int(has_peer))
        self.node.terminate()
        # The second start moves the first group of keys from the journal to the WAL.
        for late_pairs in (pairs[-2 * LATE_KEYS : -LATE_KEYS], pairs[-LATE_KEYS:]):
            self.node.start(listen=self.node.address, prefix=patched(NEVER_APPLIES))
            daemons.await_links()
            with self.node.connect() as client:
                for key, value in late_pairs:
                    client.put(key, value, acks=int(has_peer))
            self.node.kill()
        for daemon in daemons.all:
            daemon.kill()
        self._files = {
            daemon: {file.name: file.read_bytes() for file in daemon.directory.iterdir() if file.is_file()}
            for daemon in daemons.all
        }

    def choose_bit(self, random: Random) -> tuple[str, int]:
        """Return a random file name and a bit offset in that file."""
        files = self._files[self.node]
        if random.random() < 1 / 3:
            sizes = {name: len(files[name].rstrip(b"\0")) for name in JOURNALS}
            (name,) = random.choices(JOURNALS, [size**0.5 for size in sizes.values()])
            return name, random.randrange(8 * sizes[name])
        if random.random() < 0.5:
            page = random.randrange(len(files[FILES[0]]) // PAGE_BYTES)
            return FILES[0], 8 * page * PAGE_BYTES + random.randrange(8 * random.choice((12, 200)))
        (name,) = random.choices(FILES, [len(files[name]) ** 0.5 for name in FILES])
        return name, random.randrange(8 * len(files[name]))

    def flip(self, name: str, bit: int) -> str:
        """Flip one bit, start the node, and describe the outcome. Raise `AssertionError` if it is unacceptable."""
        for daemon in self._daemons.all:
            self._restore_files(daemon)
        content = bytearray(self._files[self.node][name])
        content[bit // 8] ^= 1 << bit % 8
        (self.node.directory / name).write_bytes(content)
        for daemon in self._daemons.all:
            daemon.launch(listen=daemon.address)
        try:
            wait_until(lambda: self.node.process.poll() is not None or self.node.out.read_text(), 30)
            return self._classify_outcome()
        finally:
            for daemon in self._daemons.all:
                daemon.kill()

    def _restore_files(self, daemon: Daemon) -> None:
        """Restore a daemon's files in place, so that its data directory is not detected as a copy."""
        files = self._files[daemon]
        (count,) = daemon.directory.glob("commits.*")
        count.rename(daemon.directory / next(name for name in files if name.startswith("commits.")))
        for file in daemon.directory.iterdir():
            if file.name not in files:
                file.unlink()
        for name, content in files.items():
            (daemon.directory / name).write_bytes(content)
            (daemon.directory / name).chmod(0o600)
        daemon.log.write_text("")

    def _classify_outcome(self) -> str:
        if self.node.process.poll() is not None:
            log = self.node.log.read_text()
            assert "peernode: error: " in log and "Traceback" not in log, log
            return "does not start, and says why"
        with self.node.connect() as client:
            reasons = " ".join(client.health()["reasons"])
            is_reported = "commits are gone" in reasons
            results = {
                "list": self._read_by_scan(client),
                "backup": self._read_by_backup(),
                "get": self._read_by_get(client),
            }
            for method, items in results.items():
                assert items is None or items.items() <= CONTENTS.items(), f"{method}: a wrong value"
                assert items is None or items == CONTENTS or is_reported, (
                    f"{method}: {len(items)} keys, and no word"
                )
            is_intact = all(items == CONTENTS for items in results.values())
            if not is_intact and not is_reported:
                with suppress(PeernodeError):
                    assert self._has_peer or not client.health()["healthy"], "it calls itself healthy"
            if self._has_peer and client.status()["links"]:
                wait_until(
                    lambda: self._read_by_scan(client) == CONTENTS, 30, "the peer to give everything back"
                )
                is_intact, is_reported = True, False
        log = self.node.log.read_text().replace("store.replayed", "")
        if is_intact:
            return "repaired" if "store." in log or "damaged" in log else "no harm"
        return "reports lost commits" if is_reported else "reports damaged keys"

    def _read_by_scan(self, client: Client) -> dict[bytes, bytes] | None:
        """Return all keys and values from a scan, or None if the scan fails."""
        with suppress(PeernodeError):
            return {item.key: item.value for item in client.scan()}
        return None

    def _read_by_backup(self) -> dict[bytes, bytes] | None:
        done = self._daemons.command("backup", "-", "--node", self.node.name)
        lines = [line for line in map(json.loads, done.stdout.splitlines()) if "key" in line]
        return None if done.returncode else {it["key"].encode(): it["value"].encode() for it in lines}

    def _read_by_get(self, client: Client) -> dict[bytes, bytes] | None:
        """Read every key with `kv.get`. Return the values, or None if errors account for all missing keys.

        Also assert that a conditional write does not treat an unreadable key as absent.
        """
        answers = dict(
            zip(CONTENTS, client.call_many(("kv.get", {"key": key}) for key in CONTENTS), strict=True)
        )
        failed = [
            key for key, it in answers.items() if isinstance(it, PeernodeError) and it.code != "not_found"
        ]
        for key in failed[:10]:
            with suppress(Conflict, PeernodeError):
                client.put(key, "other", if_absent=True)
                raise AssertionError(f"{key!r} was taken for absent")
        results = {key: it["value"] for key, it in answers.items() if isinstance(it, dict)}
        return None if failed and len(results) + len(failed) == len(CONTENTS) else results


def run_flips(home: Path, flips: int, seed: int, *, has_peer: bool) -> Counter[str]:
    """Try `flips` random bit flips, and return how often each outcome occurred."""
    outcomes, random = Counter[str](), Random(seed)
    with daemons_in(home) as daemons:
        bench = BitFlipHarness(daemons, has_peer=has_peer)
        for _ in range(flips):
            name, bit = bench.choose_bit(random)
            try:
                outcomes[f"{name}: {bench.flip(name, bit)}"] += 1
            except (AssertionError, PeernodeError) as error:
                outcomes[f"WRONG: bit {bit} of {name}: {error}\n{bench.node.log.read_text()[-1500:]}"] += 1
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.bit_flips", description=__doc__)
    parser.add_argument("--flips", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--peer", action="store_true", help="run with a peer that has the same data")
    options = parser.parse_args()
    with TemporaryDirectory() as home:
        outcomes = run_flips(Path(home), options.flips, options.seed, has_peer=options.peer)
    for outcome, count in outcomes.most_common():
        print(f"{count:5} {outcome}")
    return any(outcome.startswith("WRONG") for outcome in outcomes)


if __name__ == "__main__":
    raise SystemExit(main())
