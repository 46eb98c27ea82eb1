"""Plain requests work between 0.4 and today's code in every role, and selected ones never reach 0.4."""

from contextlib import ExitStack

import pytest

from ..e2e.harness.responders import replying, request, statuses
from . import SCHEMA_7
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_requests_cross_versions(daemons, tmp_path_factory, tmp_path):
    """Each combination of an old or new daemon with an old or new `reply` answers both kinds of requester."""
    code, ran = released_code(SCHEMA_7, tmp_path_factory), tmp_path / "ran"
    with released(code):
        old = daemons("old").start()
    new, mixed = (daemons(name).start("--seed", old.address) for name in ("new", "mixed"))
    daemons.await_links()
    with ExitStack() as stack:
        for daemon in (old, new):
            stack.enter_context(replying(daemon, "job", f"cat >>{ran}; echo new program"))
        with released(code):
            for daemon in (old, mixed):
                stack.enter_context(replying(daemon, "job", f"cat >>{ran}; echo old program"))
            plain = [request(daemon, "job", "--timeout=30s") for daemon in (old, new)]
        plain += [request(daemon, "job", "--timeout=30s") for daemon in (old, new)]
        selected = request(new, "job", "selected", "--all", "--timeout=30s", "--json")
    expected = ["mixed  old program", "new  new program", "old  new program", "old  old program"]
    assert [sorted(done.stdout.splitlines()) for done in plain] == [expected] * 4
    assert (selected.returncode, statuses(selected)) == (
        8,
        {"mixed": "too_old", "old": "too_old", "new": "ok"},
    )
    assert ran.read_text() == "selected"
