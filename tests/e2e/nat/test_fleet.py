"""A staged command over sites behind NAT, sent from one of them."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from ...waiting import wait_until
from ..harness.responders import replying, request, statuses


@pytest.mark.long
def test_staged_command(net, tmp_path):
    """Of the sites, `a` is slow and restarts, `b` returns in time, `c` fails, `d` is off, and `e` is not reached."""
    net.start("hub", *"abcde")
    ran, go = tmp_path / "ran", tmp_path / "go"
    ran.touch()
    endings = {"a": f"until [ -e {go} ]; do sleep 0.1; done", "c": "echo no space >&2; exit 3"}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        stack.callback(go.touch)
        for site in "abcde":
            script = f"echo {site}$(cat) >>{ran}; {endings.get(site, '')}"
            stack.enter_context(replying(net[site], "upgrade", script))
        net["b"].kill()
        net["d"].terminate()
        selection = [f"--to={site}" for site in "abcde"]
        staged = pool.submit(
            request, net["e"], "upgrade", "1", *selection, "--batch=2", "--timeout=20s", "--json"
        )
        wait_until(lambda: ran.read_text() == "a1\n")
        net["a"].kill()
        go.touch()
        net.respawn("a")
        net.respawn("b")
        done = staged.result()
        expected = {"a": "ok", "b": "ok", "c": "failed", "d": "not_delivered", "e": "not_delivered"}
        assert (done.returncode, statuses(done)) == (8, expected)
        assert '"exit_code": 3, "stderr": "no space"' in done.stdout

        net.respawn("d")
        net.await_alive()
        assert request(net["e"], "upgrade", "2", "--to=d", "--timeout=30s").returncode == 0
    assert ran.read_text().split() == ["a1", "b1", "c1", "d2"]
