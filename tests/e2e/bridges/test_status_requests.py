"""A bridge answers status requests again after its subscription has ended for good."""

import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from peernode.bridges.status_requests import StatusRequests

from ...waiting import wait_until


@pytest.mark.fast
def test_requests_arrive_after_the_data_directory_was_lost(daemons):
    """The subscription cannot be resumed, so a new one replaces it."""
    node = daemons("a").start()
    bridge = SimpleNamespace(node=node.connect())
    with bridge.node as client, closing(StatusRequests(bridge, "status")) as requests:
        bridge.wake = lambda: requests.reply(*requests.take(), {"files": 1})
        requests.subscribe()
        node.terminate()
        shutil.rmtree(node.directory)
        wait_until(lambda: requests._events is None)
        node.start()
        requests.subscribe()
        assert [it.data for it in client.request("status")] == [b'{"files": 1}']
