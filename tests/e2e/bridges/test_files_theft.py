"""The history of `peernode files` after a writer has forged its times, or has sent a flood of versions."""

from peernode.bridges.history_space import GAP_MS_MIN

from ...waiting import wait_until
from .directories import DirectoryPair, texts, write
from .file_histories import FILES, on_n2
from .running import TIMEOUT_S


def replace(pair, text):
    write(pair.one, {"a": text})
    pair.wait_for_files(FILES | {"a": text})


def test_a_backdated_change_is_noticed(bridges, monkeypatch):
    """A recovery that believes the writer exits with 8, and the arrival times find the true version."""
    pair = DirectoryPair(bridges, FILES)
    replace(pair, "honest")
    (row,) = on_n2(pair, "history")
    theft_ms = max(row["arrived_ms"], row["at_ms"]) + 2
    (sender := bridges.all[0]).stop()
    wait_until(
        lambda: pair.node.info()["time_ms"] > theft_ms + GAP_MS_MIN, TIMEOUT_S, "more than a transit time"
    )
    monkeypatch.setenv("FORGED_MS", str(theft_ms - 1))
    sender.changes = ("backdates_edits",)
    sender.start()
    replace(pair, "forged")
    write(pair.two, {"a": "latest"})
    pair.wait_for_files(FILES | {"a": "latest"})
    (warning,) = on_n2(pair, "recover", "--before", str(theft_ms), "--dry-run", code=8)["warnings"]
    assert warning.startswith("a: this state arrived only at")
    on_n2(pair, "recover", "--before", str(theft_ms), "--arrived")
    assert texts(pair.two)["a"] == "honest"


def test_a_flood_does_not_displace_the_oldest_version(bridges):
    """The version from before the flood is recovered, although later ones were dropped."""
    pair = DirectoryPair(bridges, FILES, changes=("small_file_history",))
    for number in range(9):
        replace(pair, str(number) * 200_000)
    rows = on_n2(pair, "history")
    assert not all(it["kept"] for it in rows)
    on_n2(pair, "recover", "a", "--before", str(rows[0]["at_ms"]))
    assert texts(pair.two) == FILES
