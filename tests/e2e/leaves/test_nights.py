"""With `--problems` and `--away` together, a site that is switched off is reported only after its own limit."""

import json
import subprocess
from pathlib import Path

from ...waiting import wait_until
from ..harness.daemons import Daemons, environment
from ..harness.forking import PEERNODE
from ..harness.leaves import invite_leaf, start_leaf

NOTIFY = 'echo "$PEERNODE_MEMBER_NAME $PEERNODE_MEMBER_STATE" >>"$0"'


def test_only_a_dead_member_is_reported_before_the_limit_for_absences(
    daemons: Daemons, tmp_path: Path
) -> None:
    """A leaf and a member are switched off. A third site dies later, so its message would follow theirs."""
    server, stopped, dead = daemons.start("abc")
    shop = start_leaf(daemons("shop"), "--ticket", invite_leaf(server, "shop"))

    def listed(*options: str) -> tuple[list[str], bool]:
        result = daemons.command("leaf", "list", "--json", "--node", "a", *options)
        return [row["user"] for row in json.loads(result.stdout)], "the member b:" in result.stderr

    wait_until(lambda: listed() == (["shop"], False))
    shop.terminate()
    stopped.terminate()
    wait_until(lambda: listed("--problems", "1h", "--away", "1s") == (["shop"], True))
    assert listed("--problems", "1ms", "--away", "1h") == ([], False)

    (mailbox := tmp_path / "mail").touch()
    words = "members", "watch", "--node", "a", "--problems", "1s", "--away", "1h"
    line = [*PEERNODE, *words, "--", "sh", "-c", NOTIFY, str(mailbox)]
    with subprocess.Popen(line, env=environment(daemons.home)) as watch:
        try:
            dead.kill()
            wait_until(lambda: "c problem" in mailbox.read_text())
        finally:
            watch.terminate()
    assert not {"shop", "b"} & set(mailbox.read_text().split())
