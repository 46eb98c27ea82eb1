"""Interrupts `upgrade-shop` after each of its steps. tests/platforms/test_shops.py runs it on real machines.

A copy of the script works below a temporary directory, with shell functions in place of systemd, pip and peernode.
"""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ...docs.machines import write_program
from .chain import PAGE

STAND_INS = """
step() {
    read -r left <$root/steps
    echo $((left - 1)) >$root/steps
    [ $left != 1 ] || kill -KILL 0
}
for name in ln mv rm touch; do eval "$name() { command $name \\"\\$@\\" && step; }"; done
cp() { command cp "$@"; for target; do :; done; echo $target >>$root/unsynced; step; }
cat() { command cat; echo $root/etc/systemd/system/upgrade-shop.service >>$root/unsynced; step; }
sync() { : >$root/unsynced; step; }
sleep() { [ $1 = 5 ]; } # ends a loop that would wait for its deadline
timeout() { shift 3; "$@"; }
peernode() {
    read -r version <$root/opt/peernode/version && [ $version != bad ] && echo ' sends "in_sync": true'
}
systemctl() {
    case $1:$2 in
    *start:upgrade-shop) [ ! -e $root/opt/peernode.d/trial ] || sh $root/opt/peernode.d/upgrade-shop --watch 1 ;;
    *start:*) shift
        for unit; do command cp $root/opt/peernode/version $root/running/${unit%.service}.service; done ;;
    stop:*) shift; for unit; do : >$root/running/${unit%.service}.service; done ;;
    show:*) echo MainPID=1; return ;;
    esac
    step
}
"""
PYTHON = """#!/bin/sh
[ $1 = -Im ] || exec {python} -S "$@"
for wheel; do :; done
cd "${{0%/bin/*}}"
cp "$wheel" version
mv lib/python3/site-packages/peernode-1.dist-info lib/python3/site-packages/peernode-2.dist-info
"""
UNITS = {"peernode.service": "run", "peernode-reply.service": "reply shop -- sh"}


class Shop:
    """A shop that runs the version `old`, and has a wheel of the version `new`."""

    def __init__(self, root: Path, new: str) -> None:
        self.root, self._wheel, units = (
            root,
            root / "peernode-2-py3-none-any.whl",
            root / "etc/systemd/system",
        )
        for directory in ("bin", "lib/python3/site-packages/peernode-1.dist-info"):
            (root / "opt/peernode" / directory).mkdir(parents=True)
        for directory in (units / "multi-user.target.wants", root / "run", root / "running"):
            directory.mkdir(parents=True)
        for name, command in UNITS.items():
            (units / name).write_text(f"ExecStart=true {command}\n")
            (units / "multi-user.target.wants" / name).touch()
        write_program(root / "opt/peernode/bin/python3", PYTHON.format(python=sys.executable))
        (root / "opt/peernode/version").write_text("old\n")
        self._wheel.write_text(f"{new}\n")
        script = PAGE.with_name("upgrade-shop").read_text()
        for path in ("=/opt/", "=/etc/", "=/run/"):
            script = script.replace(path, f"={root}{path[1:]}")
        (root / "script").write_text(f"root={root}\n{STAND_INS}{script}")
        self.start_units()

    def run(self, *arguments: str | Path, steps: int = 0) -> int:
        """Run a shell, and return its exit code. All its processes are killed after a number of `steps`."""
        (self.root / "steps").write_text(f"{steps}\n")
        return subprocess.run(["sh", *arguments], start_new_session=True, check=False).returncode

    def upgrade(self, steps: int = 0) -> int:
        return self.run(self.root / "script", self._wheel, steps=steps)

    def cut_power(self) -> None:
        """Empty the files that were written since the last sync, and boot."""
        unsynced = self.root / "unsynced"
        for path in map(Path, unsynced.read_text().split() if unsynced.exists() else ()):
            for file in filter(Path.is_file, (path, *path.rglob("*"))):
                file.write_text("")
        shutil.rmtree(self.root / "run/upgrade-shop", ignore_errors=True)
        self.start_units()

    def start_units(self) -> None:
        for name in UNITS:
            shutil.copy(self.root / "opt/peernode/version", self.root / "running" / name)

    def start_watchdog(self) -> None:
        if (self.root / "opt/peernode.d/trial").exists():
            assert "--watch" in (self.root / "etc/systemd/system/upgrade-shop.service").read_text()
            assert self.run(self.root / "opt/peernode.d/upgrade-shop", "--watch", "1") == 0

    def versions(self) -> set[str]:
        """Return the installed version, and those that the units run."""
        return {
            it.read_text().strip()
            for it in (self.root / "opt/peernode/version", *self.root.glob("running/*"))
        }


@pytest.mark.parametrize(
    ("new", "is_power_cut"),
    [
        ("good", True),
        pytest.param("bad", True, marks=pytest.mark.rotating),
        pytest.param("good", False, marks=pytest.mark.rotating),
        pytest.param("bad", False, marks=pytest.mark.rotating),
    ],
)
def test_an_interrupted_upgrade_leaves_one_working_version(
    tmp_path: Path, new: str, is_power_cut: bool
) -> None:
    """An answer of success holds, and a repetition ends as if nothing had happened."""
    code, final = (0, "good") if new == "good" else (8, "old")
    for steps in itertools.count(1):
        shop = Shop(tmp_path / str(steps), new)
        if (first := shop.upgrade(steps)) >= 0:
            break
        has_answered = (shop.root / "run/upgrade-shop/decided").exists()
        if is_power_cut:
            shop.cut_power()
        shop.start_watchdog()
        assert shop.versions() == {final} or (shop.versions() == {"old"} and not has_answered), steps
        assert (shop.upgrade(), shop.versions()) == (code, {final}), steps
        assert len(list(shop.root.glob("opt/peernode.d/[ab]"))) == 1, steps
    assert (first, shop.versions(), steps > 20) == (code, {final}, True)
