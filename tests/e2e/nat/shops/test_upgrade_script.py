"""Runs `upgrade-shop` with faults and interruptions. tests/platforms/test_shops.py runs it on real machines.

A copy of the script works below a temporary directory, with shell functions in place of systemd, pip and peernode.
"""

import itertools
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from peernode.cli.commands.systemd_unit import quoted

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
sleep() { echo $1 >>$root/slept; [ $1 != 1 ]; } # ends a loop that would wait for its deadline
timeout() { [ $1 != -k ] || shift 2; shift; "$@"; }
has() { # whether the installed version has a fault, from its start or after 20 s
    read -r version <$root/opt/peernode/version
    case " $version " in
    *" $1 "*) ;;
    *" late-$1 "*) [ "$(awk '{ s += $1 } END { print s + 0 }' $root/slept)" -ge 20 ] ;;
    *) false ;;
    esac
}
peernode() {
    ! has bad || return
    case $1 in
    status) has offline || echo '"member": "server"' ;;
    sql) has senderless || echo ' sends ' ;;
    health) for name in shared private; do ! has $name || echo "  \\`files /srv/$name\\`: stuck in $version"; done
        ! has saved || echo '  `sql keep till.db`: a version was saved' ;;
    ok-to-stop) ! has forgetful || { printf 'not ok to stop\\n  `reply shop`: it has stopped\\n'; return 8; }
        ! has unsent || { printf 'not ok to stop\\n  `sql keep till.db`: %s\\n' "$version"; false; } ;;
    request) [ $2 = shop ] || grep -qx "reply $2 .*" $root/responding ;;
    esac
}
systemctl() {
    case $1:$2 in
    *start:upgrade-shop) [ ! -e $root/opt/peernode.d/trial ] || sh $root/opt/peernode.d/upgrade-shop --watch 180 ;;
    *start:*) shift
        : >$root/slept
        for unit; do
            command cp $root/opt/peernode/version $root/running/${unit%.service}.service
            has mute || eval "$(sed -n 's/^ExecStart=//p' $root/etc/systemd/system/${unit%.service}.service)"
        done ;;
    stop:*) shift; for unit; do command rm -f $root/running/${unit%.service}.service; done ;;
    show:*) for unit; do :; done; if has "${unit%.service}"; then echo 0; else echo 1; fi; return ;;
    esac
    step
}
"""
"""A version is a list of words: the faults that these functions then show, and the units that keep stopping."""
PYTHON = """#!/bin/sh
[ $1 = -Im ] || exec {python} -S "$@"
for wheel; do :; done
cd "${{0%/bin/*}}"
cp "$wheel" version
mv lib/python3/site-packages/peernode-1.dist-info lib/python3/site-packages/peernode-2.dist-info
"""
UNITS = {
    "peernode.service": "run",
    "peernode-files.service": "files",
    "peernode-reply.service": 'reply shop -- sh -c "exec sh"',
}


class Shop:
    """A shop that runs the version `old`, and has a wheel of the version `new`."""

    def __init__(self, root: Path, new: str, old: str = "old", program: str = "program") -> None:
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
            (units / name).write_text(f"ExecStart={quoted(str(root / program))} {command}\n")
            (units / "multi-user.target.wants" / name).touch()
        write_program(root / "opt/peernode/bin/python3", PYTHON.format(python=sys.executable))
        write_program(root / program, f'#!/bin/sh\necho "$*" >>{root}/responding\n')
        (root / "opt/peernode/version").write_text(f"{old}\n")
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
            assert self.run(self.root / "opt/peernode.d/upgrade-shop", "--watch", "180") == 0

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
        pytest.param("bad", True, marks=pytest.mark.long),
        pytest.param("good", False, marks=pytest.mark.long),
        pytest.param("bad", False, marks=pytest.mark.long),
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


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("old", "late-unsent"),
        ("old", "late-shared"),
        ("old", "late-peernode-files"),
        ("old", "late-upgrade-shop-reply"),
        ("old", "senderless"),
        ("old", "mute"),
        ("shared", "shared private"),
        ("saved", "saved unsent"),
        ("offline", "still offline"),
    ],
)
def test_a_worse_version_is_undone(tmp_path: Path, old: str, new: str) -> None:
    """A fault counts even if it begins after a good start. No old problem excuses another, or a missing link."""
    shop = Shop(tmp_path, new, old)
    assert (shop.upgrade(), shop.versions()) == (8, {old})


@pytest.mark.parametrize("problem", ["shared", "unsent", "senderless", "peernode-files"])
def test_an_old_problem_does_not_prevent_an_upgrade(tmp_path: Path, problem: str) -> None:
    """The new version may describe it in other words."""
    shop = Shop(tmp_path, f"still {problem}", problem)
    assert (shop.upgrade(), shop.versions()) == (0, {f"still {problem}"})


def test_the_old_responder_is_not_judged(tmp_path: Path) -> None:
    """A daemon reports a responder of version 0.5 as stopped, if it has known a later one."""
    shop = Shop(tmp_path, "forgetful")
    assert (shop.upgrade(), shop.versions()) == (0, {"forgetful"})


def test_the_answer_is_final(tmp_path: Path) -> None:
    """The version stays, although the real responder keeps stopping after it has delivered the answer."""
    shop = Shop(tmp_path, "peernode-reply")
    assert (shop.upgrade(), shop.versions()) == (0, {"peernode-reply"})


def test_the_responder_may_have_quoted_words(tmp_path: Path) -> None:
    """It is tried with the same words as its own unit gives it."""
    shop = Shop(tmp_path, "good", program="my program")
    assert (shop.upgrade(), shop.versions()) == (0, {"good"})
    assert "reply local/upgrade-shop -- sh -c exec sh\n" in (tmp_path / "responding").read_text()
