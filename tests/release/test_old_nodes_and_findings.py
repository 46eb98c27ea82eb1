"""Members of 0.4 report findings as text only, and current members add kinds. Each must redact the other's."""

import json

import pytest

from peernode.client import Client
from peernode.method_table import REPORT_TOPIC

from ..e2e.access.users import add_user, settled_login_outcome
from ..e2e.harness.ordering import await_first_syncs
from ..e2e.http.http_client import HttpClient
from ..waiting import wait_until
from . import SCHEMA_7
from .released import released, released_code

pytestmark = pytest.mark.slow


def test_findings_cross_versions_without_keys(daemons, tmp_path_factory):
    """No key reaches a restricted user through either version, and the dashboard attributes both bridges."""
    with released(released_code(SCHEMA_7, tmp_path_factory)):
        old = daemons("old").start()
    web = HttpClient(daemons("new")).start("--seed", old.address)
    await_first_syncs(old, web.daemon)
    with old.connect() as on_old, web.daemon.connect() as on_new:
        password = add_user(on_new, "operator", "admin --status")
        for node in (on_old, on_new):
            node.call("bridge.heartbeat", name="files /srv", pid=1, problems=["cannot write payroll"])
        for daemon in (old, web.daemon):
            wait_until(lambda daemon=daemon: settled_login_outcome(daemon, password) == "operator")
            with Client(daemon.directory / "sock", password=password) as operator:
                for about in ("figures", "examination"):
                    data = json.dumps({"about": about})
                    response = operator.call(
                        "event.request", topic=REPORT_TOPIC, data=data, timeout_ms=60_000
                    )
                    texts = [it["data"].decode() for it in response["replies"]]
                    assert ["`files /srv`: the command has a problem" in it for it in texts] == [True, True]
                    assert "payroll" not in str(texts)

        def complete_overview():
            overview = web.get("/v1/overview/others").json
            return len(overview["reports"]) == 2 and overview

        overview = wait_until(complete_overview)
        for report in overview["reports"]:
            assert {"bridge": "files /srv", "text": "cannot write payroll"} in report["bridge_problems"]
        assert not [it for it in overview["troubles"] if "payroll" in it]  # this node shows the same problem
