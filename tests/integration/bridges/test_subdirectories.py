"""The names, checksums and reports of directories that receive one subdirectory."""

import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from peernode.bridge_reports import equals_subtotal, reports_agree, subtotals_request
from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.ignore.rules import IgnoreRules
from peernode.bridges.files.path_versions import FILE, PathRecord, PathState
from peernode.bridges.files.safeguards.missing_files import has_lost_all_files
from peernode.bridges.files.settings import DirectorySettings, read_settings, save_settings
from peernode.bridges.files.state_db import StateDb
from peernode.bridges.files.subdirectory import normal_subdirectory
from peernode.features.leaves.summary import BridgeSummary, _bridge_summary
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...e2e.harness.daemons import Daemons


@pytest.mark.parametrize("typed", ["a/b", "a/b/", "./a/b", "/a/b", "a//./b/."])
def test_a_name_has_one_spelling(typed: str) -> None:
    """The slashes and dots that a shell adds do not change the prefix."""
    assert normal_subdirectory(typed) == "a/b"


@pytest.mark.parametrize("typed", ["", ".", "/", "..", "a/..", "../a", "a/../b", "a" * 5000])
def test_a_name_must_lie_below_the_top(typed: str) -> None:
    """An empty variable in a script must not select the whole directory."""
    with pytest.raises(ValueError, match="no path below"):
        normal_subdirectory(typed)


@pytest.mark.parametrize("command", [["files"], ["service", "files"]])
def test_the_option_needs_receive_only(command: list[str], tmp_path: Path) -> None:
    """A service is refused before it is installed."""
    result = Daemons(tmp_path).command(*command, str(tmp_path / "shop"), "--subdirectory", "a")
    assert result.returncode == 2
    assert "--subdirectory needs --receive-only" in result.stderr


def test_a_copy_is_compared_with_its_own_subtotal() -> None:
    """Without a subtotal of every whole directory, it is not equal."""
    whole, part = {"total": 9, "subtotals": {"a": 1, "b": 2}}, {"total": 1, "subdirectory": "a"}
    assert reports_agree([whole, part, {"total": 2, "subdirectory": "b"}])
    assert not reports_agree([whole, part | {"subdirectory": "b"}])
    assert not reports_agree([{"total": 1}, part])
    assert not reports_agree([part, part | {"total": 2}])
    bridge = {"subdirectory": "a", "subtotal": "1"}
    assert equals_subtotal(bridge, [whole, whole]) is True
    assert equals_subtotal(bridge | {"subdirectory": "b"}, [whole]) is False
    assert equals_subtotal(bridge, [whole, {"total": 9}]) is None
    assert equals_subtotal(bridge, []) is None


def test_forged_names_do_not_displace_the_shops() -> None:
    """The reply to a request for a thousand shops fits in an event, whatever other leaves report."""
    shops = {f"shop{it}" for it in range(1000)}
    forged = [*(f"{it}{'é' * 190}" for it in range(5000)), "\0" * 5, "\udcff"]
    asked = subtotals_request([*forged, *shops]).decode().split("\0")
    assert set(asked[:1000]) == shops
    assert len(json.dumps(dict.fromkeys(asked, 1 << 52))) < VALUE_BYTES_MAX


def test_the_checksum_of_a_subdirectory_is_no_total() -> None:
    """A member would compare `total` with the checksum of the whole directory."""
    summary = _bridge_summary(
        "files", {"place": "/p", "keyspace": "k", "total": 7, "subdirectory": "a"}, set()
    )
    assert summary == BridgeSummary("files", "/p", "k", "idle", subdirectory="a", subtotal="7")


def test_the_settings_of_a_whole_directory_have_two_forms(tmp_path: Path) -> None:
    """They are read with an empty subdirectory, and without that field."""
    for subdirectory in ("a", ""):
        save_settings(tmp_path / "x", settings := DirectorySettings("k", 1, 1.0, True, subdirectory))
        assert read_settings(tmp_path / "x") == settings
    (tmp_path / "x.settings").write_text(json.dumps(settings[:4]))
    assert read_settings(tmp_path / "x") == settings


def test_the_guard_against_an_emptied_directory_lists_nothing_while_a_file_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It runs in each iteration of the main loop, so its cost must not grow with the subdirectories."""
    (root := tmp_path / "root").mkdir()
    for name in "ab":
        (root / name).touch()
    with closing(StateDb(tmp_path / "state")) as state_db:
        state_db.update((path, PathRecord(local=PathState(FILE))) for path in (b"a", b"b"))
        arguments = SyncedDirectory(root, "n"), state_db, IgnoreRules(root)
        with monkeypatch.context() as patch:
            patch.delattr(os, "scandir")
            assert not has_lost_all_files(*arguments, at_least=2)
        (root / "a").unlink()
        assert not has_lost_all_files(*arguments, at_least=2)
        (root / "b").unlink()
        (root / "a").mkdir()
        assert has_lost_all_files(*arguments, at_least=2)
