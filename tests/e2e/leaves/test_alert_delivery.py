"""The alert arrives although its command fails or hangs, or the daemon has never started."""

import socket
import subprocess
import sys
from pathlib import Path

from ...waiting import wait_until
from ..harness.daemons import daemons_in, environment
from ..harness.patched_daemon import patched

IMPATIENT = patched("from peernode.cli import site_alerts\nsite_alerts.COMMAND_MAX_S = 2")
UNRELIABLE_MAIL = """
mkdir "$0.failed" 2>/dev/null && exit 75
mkdir "$0.hung" 2>/dev/null && sleep 100
echo "$PEERNODE_MEMBER_NAME $PEERNODE_MEMBER_STATE $PEERNODE_MEMBER_PROBLEM" >>"$0"
"""


def test_a_daemon_that_is_down_at_the_boot_is_reported_by_an_unreliable_command(tmp_path: Path) -> None:
    """The command fails once and hangs once. The recovery is reported under the same name."""
    with daemons_in(tmp_path) as daemons:
        (server := daemons("server").start()).terminate()
        (mailbox := tmp_path / "mail").touch()
        words = "members", "watch", "--node", "server", "--problems", "1s", "--", "sh", "-c", UNRELIABLE_MAIL
        line = [*IMPATIENT, sys.executable, "-P", "-m", "peernode", *words, str(mailbox)]
        with subprocess.Popen(line, env=environment(daemons.home)) as watch:
            try:
                message, host = wait_until(mailbox.read_text), socket.gethostname()
                assert message.startswith(f"{host} problem ") and "does not answer" in message
                server.start()
                wait_until(lambda: f"{host} fine" in mailbox.read_text())
            finally:
                watch.terminate()
