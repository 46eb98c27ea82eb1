"""Runs a process as the first one of private mount, PID, cgroup, IPC, host name and network namespaces.

In them, unpacked Debian packages appear to be installed, and what they write to /etc, /run or /var/lib is discarded.
"""

import os
import re
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ..waiting import DEADLINE_S, wait_until
from .downloads import PYTHON, attempt, require, run

KINDS = ("--mount", "--pid", "--cgroup", "--ipc", "--uts", "--net")
PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
SETUP = """
mount -t cgroup2 none /sys/fs/cgroup
for directory in /run /var/lib /dev/shm; do mount -t tmpfs -o mode=755 none $directory; done
for directory in /etc /usr; do
    mkdir -p /run/upper$directory /run/work$directory
    mount -t overlay overlay $directory \\
        -o "lowerdir=$0$directory:$directory,upperdir=/run/upper$directory,workdir=/run/work$directory"
done
ip link set lo up
"""
"""The script that runs first. `$0` is the directory of unpacked packages."""

FORMER_DEPENDENCIES = ("h11", "pathspec", "typing_extensions")
"""What 1.0 needs on Debian's Python, and today's code does not."""
DEBIAN_PYTHON = "3.13"
"""The version of `python3` in `debian_root`, which suffices only for 1.0."""
PYTHON_PREFIX = f"/opt/python{PYTHON}"


def debian_root(downloads):
    """Return Debian 13 with systemd, and with conda-forge's Python where the manual puts it."""
    require("micromamba")
    packages = "systemd systemd-sysv libnss-systemd dbus passwd sudo python3 python3-venv sqlite3"
    debian = downloads.debian_root("trixie", packages.split(), variant="apt")

    def add_python(root):
        run("cp", "--archive", "--link", debian, root)
        run(
            *(
                "micromamba",
                "create",
                "-y",
                "-p",
                f"{root}{PYTHON_PREFIX}",
                "--relocate-prefix",
                PYTHON_PREFIX,
            ),
            *("-c", "conda-forge", f"python={PYTHON}"),
        )
        (root / f"usr/local/bin/python{PYTHON}").symlink_to(f"{PYTHON_PREFIX}/bin/python{PYTHON}")

    return downloads.kept("root", (debian.name, PYTHON), add_python)


def dependency_wheels(downloads, *requirements, python=PYTHON):
    """Return the wheels of peernode's dependencies, or of `requirements`, for a Python of `debian_root`."""
    machine = os.uname().machine
    return downloads.wheels(
        python, [f"manylinux{glibc}_{machine}" for glibc in ("_2_34", "_2_28", "2014")], *requirements
    )


def unpacked(downloads, *packages):
    """Return a directory with the `etc` and `usr` of those packages and dependencies that this machine lacks."""
    require("apt-get", "ip", "nsenter", root=True)
    plan = attempt("apt-get", "install", "--simulate", "--no-install-recommends", *packages)
    if plan.returncode != 0:
        pytest.skip(f"apt does not offer {', '.join(packages)}: {plan.stderr.strip()}")
    missing = sorted({*packages, *re.findall(r"^Inst (\S+)", plan.stdout, re.MULTILINE)})

    def merge_usr(target):
        (target / "etc").mkdir(parents=True)
        for name in ("etc", "usr", "usr/bin", "usr/sbin", "usr/lib"):
            if (source := downloads.tools(*missing) / Path(name).name).exists():
                run("cp", "--archive", "--link", "--force", "--no-target-directory", source, target / name)

    return downloads.kept("merged", missing, merge_usr)


@contextmanager
def namespaces(tools, directory, script):
    """Run a shell script in `directory`, and yield the `unshare` process. At the end, kill all its processes."""
    if "overlay" not in Path("/proc/filesystems").read_text().split():
        pytest.skip("the kernel has not loaded overlayfs")
    with ExitStack() as stack:
        cgroup = stack.enter_context(own_cgroup(f"{directory.parent.name}-{directory.name}"))
        log = stack.enter_context((directory / "log").open("a"))
        join = ("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', cgroup)
        unshare = ("unshare", *KINDS, "--fork", "--kill-child", "--mount-proc", "--propagation=private")
        process = subprocess.Popen(
            (*join, *unshare, "bash", "-ec", SETUP + script, tools),
            cwd=directory,
            env={"PATH": PATH},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        stack.callback(process.wait, DEADLINE_S)
        stack.callback(process.kill)
        yield process


@contextmanager
def own_cgroup(name):
    """Create a cgroup below that of this process. Remove it and its descendants once they are empty."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    hierarchy = next((path for _, path, kind, *_ in mounts if kind == "cgroup2"), None)
    if hierarchy is None:
        pytest.skip("no cgroup2 hierarchy is mounted")
    parent = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    cgroup = Path(hierarchy, parent, f"peernode-{os.getpid()}-{name}")
    try:
        cgroup.mkdir()
    except OSError as error:
        pytest.skip(f"cannot create a cgroup: {error}")
    try:
        yield cgroup
    finally:
        wait_until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), what=f"{cgroup} to empty")
        for path, _, _ in os.walk(cgroup, topdown=False):
            Path(path).rmdir()


def children_of(pid):
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def entering(pid, *kinds):
    """Return the start of a command that runs in these namespaces of a process, with a clean environment."""
    return ("nsenter", f"--target={pid}", *kinds, "env", "-i", f"PATH={PATH}", "HOME=/root")
