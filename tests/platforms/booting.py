"""Machines that boot Debian under systemd-nspawn. Each keeps its disk across boots, and boots without a network."""

import fcntl
import os
import struct
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

from ..waiting import DEADLINE_S, wait_until
from .downloads import attempt, require, run
from .namespaces import children_of, entering, namespaces

MASKED = (
    "console-getty.service",
    "systemd-binfmt.service",
    "systemd-networkd.service",
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "e2scrub_all.timer",
    "fstrim.timer",
)
BOOT = """
[ ! -e image ] || mount -o loop,commit=300,noauto_da_alloc image volume
mount -t overlay overlay -o lowerdir={layers},upperdir=volume/disk,workdir=volume/work root
export SYSTEMD_NSPAWN_LOCK=0
exec systemd-nspawn --directory=root --machine={name} --register=no --keep-unit --link-journal=no --resolv-conf=off \\
    --timezone=off --console=pipe --system-call-filter='adjtimex clock_adjtime' --boot {masks}
"""
"""The machine may read the state of the clock. It lacks the capability to set it."""
COMMAND_S = 300
FS_IOC_SHUTDOWN, WITHOUT_FLUSHING = 0x8004587D, 2


class Machine:
    """A machine whose disk is an overlay on read-only `layers`, of which the first is the topmost."""

    def __init__(self, directory, tools, layers):
        self.directory, self.disk = directory, directory / "volume/disk"
        self._tools, self._layers = tools, layers
        self._power = ExitStack()
        for name in ("volume/disk/etc", "volume/work", "root"):
            (directory / name).mkdir(parents=True)
        (self.disk / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (self.disk / "etc/hostname").write_text(f"{directory.name}\n")

    def format_disk(self, size):
        """Before the first boot, move the disk to an ext4 file system of its own, which `cut_power` needs."""
        require("mkfs.ext4", "losetup")
        run("mkfs.ext4", "-q", "-m", "0", "-d", self.disk.parent, self.directory / "image", size)

    def boot(self):
        """Start the machine, and wait until all its enabled units have started."""
        self.power_on()
        self.run("systemctl is-system-running --wait || { systemctl --failed; false; }")
        return self

    def power_on(self):
        """Start the machine, and wait until it can run commands."""
        script = BOOT.format(
            layers=":".join(map(str, self._layers)),
            name=self.directory.name,
            masks=" ".join(f"systemd.mask={unit}" for unit in MASKED),
        )
        self._process = self._power.enter_context(namespaces(self._tools, self.directory, script))
        self.init = wait_until(self._find_init, what="systemd to start")
        wait_until(lambda: self.attempt("test -S /run/dbus/system_bus_socket").returncode == 0)

    def _find_init(self):
        assert self._process.poll() is None, (self.directory / "log").read_text()
        with suppress(FileNotFoundError, ProcessLookupError):
            for nspawn in children_of(self._process.pid):
                for pid in children_of(nspawn):
                    if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                        return pid
        return None

    def power_off(self):
        self.attempt("systemctl poweroff")  # the shutdown may kill the command
        assert self._process.wait(2 * DEADLINE_S) == 0
        self.kill()

    def reboot(self):
        self.power_off()
        self.boot()

    def cut_power(self):
        """End all processes, and lose all writes that have not been synced."""
        volume = os.open(f"/proc/{self._process.pid}/root{self.disk.parent}", os.O_RDONLY)
        try:
            assert os.fstat(volume).st_dev != self.directory.stat().st_dev, "this is the host's file system"
            fcntl.ioctl(volume, FS_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSHING))
        finally:
            os.close(volume)
        self.kill()
        wait_until(lambda: not run("losetup", "--associated", self.directory / "image"), what="the unmount")

    def kill(self):
        """End all processes of the machine at once."""
        self._power.close()

    def run(self, script, **options):
        """Run a script as root, and return its output. If it fails, the error has the end of the journal."""
        done = self.attempt(script, **options)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}\n{self.journal()}"
        return done.stdout

    def attempt(self, script, **options):
        enter = entering(self.init, "--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd")
        return attempt(*enter, "bash", "-e", "-o", "pipefail", "-c", script, timeout=COMMAND_S, **options)

    def await_output(self, script, expected):
        """Repeat a script until it prints `expected`."""
        with suppress(AssertionError):
            wait_until(lambda: self.attempt(script).stdout.strip() == expected, 3 * DEADLINE_S)
            return
        assert self.run(script).strip() == expected, self.journal()

    def journal(self):
        return self.attempt("journalctl --no-pager --lines 40").stdout

    def write(self, path, text):
        self.run(f"mkdir -p $(dirname {path}); cat >{path}", input=text)


def connect(addresses):
    """Join two running machines with a cable, and give each its address. A reboot of either removes the cable."""
    first, second = addresses
    wait_until(lambda: "eth0" not in ip(first, "link") + ip(second, "link"), what="the old cable to vanish")
    ip(first, f"link add eth0 type veth peer name eth0 netns {second.init}")
    configure(addresses)


def connect_to_switch(addresses):
    """Join several running machines, and give each its address. The switch is a bridge in the first one."""
    first, *others = addresses
    ip(first, "link add eth0 type bridge")
    for number, machine in enumerate(others):
        ip(first, f"link add port{number} type veth peer name eth0 netns {machine.init}")
        ip(first, f"link set port{number} master eth0 up")
    configure(addresses)


def configure(addresses):
    for machine, address in addresses.items():
        ip(machine, f"address add {address}/24 dev eth0")
        ip(machine, "link set eth0 up")


def ip(machine, command):
    return run("nsenter", f"--target={machine.init}", "--net", "ip", *command.split())
