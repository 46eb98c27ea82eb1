"""Which stopped bridges a node still expects when several have used one path."""

from peernode.api.subscriptions import NotificationSink
from peernode.features.expected_bridges import BridgeConnection, BridgeIdentity, ExpectedBridges

DOCS, ARCHIVE, TYPO = (BridgeIdentity("files", "/docs", it, "sends") for it in ("docs", "archive", "typo"))


class Node:
    """Stands in for the data directory too."""

    def __init__(self) -> None:
        self._saved, self.now_s = b"[]", 0.0
        self._directories = b"[]"
        self.restart()

    def expected_bridges(self) -> bytes:
        return self._saved

    def save_expected_bridges(self, content: bytes) -> None:
        self._saved = content

    def directories(self) -> bytes:
        return self._directories

    def save_directories(self, content: bytes) -> None:
        self._directories = content

    def restart(self) -> None:
        self.expected = ExpectedBridges(self, lambda: self.now_s)

    def connect(self, bridge: BridgeIdentity, *, fails: bool = False) -> None:
        sink = NotificationSink(lambda *_: None)
        self.expected.note_running(sink, BridgeConnection(bridge, False, 0, ""))
        if fails:
            self.expected.note_exit(sink, bridge, "it has failed")
        else:
            self.expected.note_running(sink, BridgeConnection(bridge, True, 0, ""))


def test_a_bridge_that_returns_does_not_dismiss_its_neighbor():
    """A directory is sent to two keyspaces, and only one bridge starts after a reboot."""
    node = Node()
    node.connect(DOCS)
    node.connect(ARCHIVE)
    node.restart()
    node.connect(TYPO, fails=True)
    node.connect(DOCS)
    assert list(node.expected.stopped()) == [ARCHIVE]


def test_a_new_bridge_replaces_the_stopped_one_even_after_a_failed_start():
    """The directory moves to a keyspace that has to be created first."""
    node = Node()
    node.connect(DOCS)
    node.restart()
    node.connect(ARCHIVE, fails=True)
    node.restart()
    node.connect(ARCHIVE)
    assert not node.expected.stopped()


def test_a_second_sender_that_is_refused_is_not_expected():
    """A file has one sender. A directory may have several bridges, so a failed one counts there."""
    node = Node()
    till, mistyped = (BridgeIdentity("keep", "/till.db", it, "sends") for it in ("till", "tll"))
    node.connect(till)
    node.connect(mistyped, fails=True)
    node.connect(DOCS)
    node.connect(TYPO, fails=True)
    assert list(node.expected.stopped()) == [TYPO]
    node.restart()
    node.connect(mistyped, fails=True)
    assert set(node.expected.stopped()) == {till, mistyped, DOCS, TYPO}


def test_a_crash_loop_is_one_lasting_problem() -> None:
    """The bridge works for 20 s in each round. The problem ends once it has worked for twice as long."""
    node = Node()
    for _ in range(3):
        sink = NotificationSink(lambda *_: None)
        node.expected.note_running(sink, BridgeConnection(DOCS, True, 0, ""))
        node.now_s += 20
        node.expected.note_exit(sink, DOCS, "it has failed")
    node.connect(DOCS)
    node.now_s += 39
    assert node.expected.failing(counts_loops=True) == {DOCS: "it has failed"}
    node.now_s += 2
    assert not node.expected.failing(counts_loops=True)


def test_a_bridge_that_reconnects_has_not_crashed():
    """It drops its connection after each timeout, as when its leaf waits for a silent member."""
    node = Node()
    for _ in range(3):
        node.expected.note_running(
            sink := NotificationSink(lambda *_: None), BridgeConnection(DOCS, True, 0, "")
        )
        sink.close()
        assert list(node.expected.failing(counts_loops=True)) == [DOCS]
    node.expected.note_running(NotificationSink(lambda *_: None), BridgeConnection(DOCS, True, 0, ""))
    assert not node.expected.failing(counts_loops=True)
