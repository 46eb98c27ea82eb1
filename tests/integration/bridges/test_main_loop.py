"""Tests of how a bridge's main loop sleeps between iterations."""

import threading
from collections import Counter
from types import SimpleNamespace

from peernode.bridges.main_loop import Bridge

from ...waiting import DEADLINE_S


def test_a_timeout_that_expires_at_once_does_not_block(monkeypatch):
    """`Bridge.wait` returns even if its timeout is less than a microsecond.

    A path can be due that soon.
    """
    monkeypatch.setattr("peernode.bridges.main_loop.TERMINATION_SIGNALS", ())
    node = SimpleNamespace(status=lambda: {"name": "a", "cluster_id": "c"}, call=lambda *_, **__: {})
    bridge = Bridge(node, "files", "/etc", "files", print)

    def wait_briefly():
        for attempt in range(1000):
            bridge.wake()
            bridge.wait(DEADLINE_S)
            bridge.wait((attempt % 30 + 1) * 1e-7)

    thread = threading.Thread(target=wait_briefly, daemon=True)
    thread.start()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


def test_an_idle_bridge_on_a_leaf_repeats_its_report_only_rarely_or_after_a_restart(monkeypatch):
    """It asks for questions in each of 30 iterations, and notices a restart of the daemon in the next one."""
    monkeypatch.setattr("peernode.bridges.main_loop.TERMINATION_SIGNALS", ())
    calls, daemon = Counter(), SimpleNamespace(now_s=0.0, is_known=False, report=None)
    for module in ("main_loop", "state_reporter"):
        monkeypatch.setattr(
            f"peernode.bridges.{module}.time", SimpleNamespace(monotonic=lambda: daemon.now_s)
        )

    def call(method, **params):
        calls[method] += 1
        if method == "kv.put":
            daemon.report = SimpleNamespace(value=params["value"])
        was_known, daemon.is_known = daemon.is_known, True
        return {"is_known": was_known}

    def get(*_, **__):
        calls["kv.get"] += 1
        return daemon.report

    def iterate(count):
        calls.clear()
        for _ in range(count):
            daemon.now_s += 2
            bridge.report(dict)
        return calls

    node = SimpleNamespace(status=lambda: {"name": "a", "cluster_id": "c", "leaf": {}}, call=call, get=get)
    bridge = Bridge(node, "files", "/etc", "files", print)
    iterate(1)
    assert iterate(30) == {"bridge.state": 30, "bridge.heartbeat": 6, "kv.get": 6}
    daemon.is_known, daemon.report = False, None
    assert iterate(1) == {"bridge.state": 1, "bridge.heartbeat": 1, "kv.get": 1, "kv.put": 1}
