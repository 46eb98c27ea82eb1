"""A stand-in for `systemctl`, because the machines of these tests have no systemd.

    systemctl.py STATE_DIRECTORY VERB [--now] [UNIT...]

It runs a unit's `ExecStart` with its `Environment`, `EnvironmentFile` and `WorkingDirectory`, and waits for readiness
if it has `Type=notify`. It ignores all other settings. In particular it restarts nothing by itself, so a service that
exits stays down, and no timer fires. It knows `enable`, `disable`, `restart` and `show`, and `start` for a unit with
`Type=oneshot`, whose `OnFailure` it follows. The verbs `boot`, `power-cut` and `list` are its own.
"""

import ctypes
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

WORD = re.compile(r'"([^"]*)"|(\S+)')
ESCAPE = re.compile(r"\\x(..)")
SYS_PIDFD_OPEN = 434
WITH_OWN_PID = ("/bin/sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$0" "$@"')


class Unit:
    """A unit file, with the files that say whether it is enabled and which process runs it."""

    def __init__(self, file: Path, state: Path) -> None:
        self.name = file.stem
        self.enabled, self._pid, self._log = (state / f"{self.name}.{it}" for it in ("enabled", "pid", "log"))
        self._status = state / f"{self.name}.status"
        self._settings = dict(re.findall(r"^(\w+)=(.*)", file.read_text(), re.MULTILINE))
        self.is_oneshot = self._settings.get("Type") == "oneshot"

    @property
    def pid(self) -> int | None:
        """The id of the unit's process, if that is running."""
        if not self._pid.exists():
            return None
        pid, began = map(int, self._pid.read_text().split())
        return pid if start_time(pid) == began else None

    def start(self) -> None:
        """Start the unit unless it is running. Exit with 1 if it ends before it has reported readiness."""
        if self.pid:
            return
        variables = dict(it.split("=", 1) for it in self._words("Environment") + self._file_variables())
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices, self._log.open("a") as log:
            self._status.write_text("")
            notices.bind(f"\0notify-{os.getpid()}-{self.name}")
            if (notifies := self._settings.get("Type") == "notify") or "NotifyAccess" in self._settings:
                variables["NOTIFY_SOCKET"] = f"@notify-{os.getpid()}-{self.name}"
            process = subprocess.Popen(
                [*WITH_OWN_PID, *(it.replace("$$", "$") for it in self._words("ExecStart"))],
                env=variables,
                cwd=next(filter(os.path.isdir, (self._settings.get("WorkingDirectory", "")[1:], "/"))),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            exit_event = open_pidfd(process.pid)
            self._pid.write_text(f"{process.pid} {start_time(process.pid) or 0}")
            while notifies:
                if not (notice := self._receive(notices, exit_event)):
                    sys.exit(f"Job for {self.name}.service failed")
                notifies = "READY=1" not in notice
            if os.fork() == 0:  # this child records the status lines until the unit's process ends
                os.closerange(0, 3)
                while self._receive(notices, exit_event):
                    pass
                os._exit(0)

    def run_once(self) -> None:
        """Run a unit to its end. If it fails, run its `OnFailure` unit, and exit with 1."""
        variables = dict(it.split("=", 1) for it in self._words("Environment"))
        if subprocess.call(self._words("ExecStart"), env=variables) != 0:
            if handler := self._settings.get("OnFailure"):
                main(self._pid.parent, "start", handler)
            sys.exit(f"Job for {self.name}.service failed")

    def show(self) -> None:
        pid, lines = self.pid, self._status.read_text().splitlines() or [""]
        print(f"SubState={'running' if pid else 'dead'}\nExecMainPID={pid or 0}\nStatusText={lines[-1]}")

    def _receive(self, notices: socket.socket, exit_event: int) -> str:
        """Return the next notification, and record its status line. Return "" once the process has ended."""
        if notices not in select.select([notices, exit_event], [], [])[0]:
            return ""
        notice = notices.recv(4096).decode(errors="replace")
        with suppress(OSError), self._status.open("a") as status:
            status.writelines(f"{it}\n" for it in re.findall(r"^STATUS=(.*)", notice, re.MULTILINE))
        return notice

    def stop(self, signal_number: int) -> None:
        if pid := self.pid:
            with suppress(ProcessLookupError):
                exit_event = open_pidfd(pid)
                os.kill(pid, signal_number)
                select.select([exit_event], [], [])

    def _words(self, setting: str) -> list[str]:
        words = (quoted or plain for quoted, plain in WORD.findall(self._settings.get(setting, "")))
        return [ESCAPE.sub(lambda it: chr(int(it[1], 16)), word).replace("%%", "%") for word in words]

    def _file_variables(self) -> list[str]:
        file = Path(self._settings.get("EnvironmentFile", "").removeprefix("-"))
        return shlex.split(file.read_text()) if file.is_file() else []


def open_pidfd(pid: int) -> int:
    """Do what `os.pidfd_open` does, which conda-forge's builds of Python lack."""
    if (descriptor := ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


def start_time(pid: int) -> int | None:
    """Return when a running process has started, which distinguishes it from a later one with the same id."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return None if fields[0] == "Z" else int(fields[19])
    return None


def main(state: Path, verb: str, *arguments: str) -> None:
    units = sorted((Unit(it, state) for it in state.glob("*.service")), key=lambda it: it.name)
    patterns = [it.removesuffix(".service") for it in arguments if not it.startswith("--")] or ["*"]
    names = {it.name for it in units} | {it.name for it in state.glob("*.timer")}
    for pattern in patterns:
        if "*" not in pattern and pattern not in names:
            sys.exit(f"Unit {pattern}.service not found.")
    selected = [it for it in units if any(fnmatch(it.name, pattern) for pattern in patterns)]
    stop_signals = {"restart": signal.SIGTERM, "disable": signal.SIGTERM, "power-cut": signal.SIGKILL}
    for unit in reversed(selected) if verb in stop_signals else ():
        unit.stop(stop_signals[verb])
    for unit in selected:
        if verb == "enable":
            unit.enabled.touch()
        if verb == "disable":
            unit.enabled.unlink(missing_ok=True)
        elif verb == "restart" or "--now" in arguments or (verb == "boot" and unit.enabled.exists()):
            unit.start()
        if verb == "show":
            unit.show()
        if verb == "start" and unit.is_oneshot:
            unit.run_once()
        if verb == "list" and not unit.is_oneshot:
            print(unit.name, unit.pid or 0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
