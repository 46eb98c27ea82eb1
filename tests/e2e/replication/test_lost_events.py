"""The notice for events that were lost because all daemons that held them have restarted."""

import socket

import msgspec
import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import daemons_in
from ..http.http_client import HttpClient
from .event_losses import count_lost


@pytest.mark.fast
def test_a_restart_is_a_loss_only_for_an_absent_subscriber(tmp_path):
    """It is told once. A connected subscriber is not told of the events of other topics."""
    with daemons_in(tmp_path) as daemons:
        daemon = daemons("a").start()
        with daemon.connect() as node, node.subscribe("news") as connected:
            position = connected.places
            assert count_lost(daemon, connected) == 0
            node.publish("weather")
            daemon.terminate()
            daemon.start()
            assert count_lost(daemon, connected) == 0
            with node.subscribe("news", resume=position) as absent:
                assert absent.hear(DEADLINE_S).lost == 2
                position = absent.places
            with node.subscribe("news", resume=position) as again:
                assert count_lost(daemon, again) == 0


@pytest.mark.slow
def test_a_restart_is_no_loss_for_a_connected_http_stream(tmp_path):
    """Its last id covers the events of other topics."""
    with daemons_in(tmp_path) as daemons:
        web = HttpClient(daemons("a")).start()
        with web.stream("/v1/events?pattern=news") as stream:
            web.ask("POST", "/v1/events?topic=weather", b"")
            web.daemon.terminate()
            with pytest.raises(AssertionError, match="the stream has ended"):
                stream.next()
        with web.start().stream("/v1/events?pattern=news", last_event_id=stream.last_id) as resumed:
            web.ask("POST", "/v1/events?topic=news", b"")
            assert resumed.next()[0] == "message"


@pytest.mark.slow
def test_a_node_that_never_had_the_events_reports_their_loss(tmp_path):
    """The publisher is killed while the subscriber's node is stopped."""
    with daemons_in(tmp_path) as daemons:
        a, b = daemons.start(("a", "b"))
        with a.connect() as node, node.subscribe("news") as events:
            assert count_lost(b, events) == 0
            a.terminate()
            with b.connect() as publisher:
                publisher.publish("news", acks=0)
                publisher.put("commit", "all that is staged")
            b.kill()
            b.start()
            a.start()
            wait_until(lambda: count_lost(a, events), what="the notice")


@pytest.mark.slow
@pytest.mark.parametrize(("params", "expected"), [({}, []), ({"positions": True}, [0])])
def test_a_stopping_node_sends_a_position_only_on_request(tmp_path, params, expected):
    """A program that does not ask for positions takes every `lagged` for a loss."""
    with daemons_in(tmp_path) as daemons:
        daemon = daemons("a").start()
        with daemon.connect() as node, socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(DEADLINE_S)
            sock.connect(str(daemon.directory / "sock"))
            sock.sendall(msgspec.msgpack.encode([0, 1, "event.subscribe", [{"pattern": "news"} | params]]))
            assert msgspec.msgpack.decode(sock.recv(4096))[2] is None
            node.publish("weather")
            daemon.terminate()
            notices = map(msgspec.msgpack.decode, iter(lambda: sock.recv(4096), b""))
            assert [fields["lost"] for _, _, (fields,) in notices] == expected
