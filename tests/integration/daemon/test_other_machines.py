"""Behaviour on machines unlike this one, whose differences are imitated. tests/platforms/ has real ARM programs."""

import errno
import os
import socket
import zlib
from pathlib import Path

import pytest
import trio
from lupa.lua51 import LuaRuntime

from peernode.frontends.redis.lua import worker
from peernode.limits import RESERVE_BYTES
from peernode.net import tcp_info
from peernode.runtime import data_dir
from peernode.store import reserve
from peernode.system.memory import machine_bytes

from .integer_script import INTEGERS_SCRIPT
from .starting import start

MIB = 1 << 20


class ShortAnswers(socket.socket):
    """A socket as under qemu, which passes on only the first four bytes of `tcp_info`."""

    def getsockopt(self, *option):
        return super().getsockopt(*option)[:4]


@pytest.mark.parametrize("read", [tcp_info.read_ack_state, tcp_info.read_path_stats, tcp_info.received_ago_s])
def test_short_tcp_info_is_unknown(read) -> None:
    """Each measurement of a connection is None if the kernel reports too few fields."""
    with socket.socket() as complete, ShortAnswers() as short:
        assert (read(complete) is None, read(short) is None) == (False, True)


@pytest.mark.trio
async def test_dial_needs_no_error_queue(monkeypatch) -> None:
    """A kernel that lacks the option for detecting firewalls still connects."""
    monkeypatch.setitem(tcp_info.RECEIVE_ERRORS, socket.AF_INET, (socket.IPPROTO_IP, 9999))
    with socket.create_server(("127.0.0.1", 0)) as listener, trio.socket.socket() as sock:
        with tcp_info.detect_firewall_rejection(sock):
            await sock.connect(listener.getsockname())
        assert sock.getpeername() == listener.getsockname()


def test_memory_of_an_lxc_container(tmp_path: Path) -> None:
    """The machine's memory is that in `meminfo`, or the kernel's if that file has none."""
    (meminfo := tmp_path / "meminfo").write_text("MemTotal:         524288 kB\nMemFree:            1000 kB\n")
    assert machine_bytes(meminfo) == 512 * MIB
    meminfo.write_text("MemTotal:              0 kB\n")
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert machine_bytes(meminfo) == machine_bytes(tmp_path / "missing") == physical


@pytest.mark.parametrize(("file_system", "is_written"), [("zfs", True), ("", True), ("ext4", False)])
def test_reserve_is_written_where_preallocation_takes_no_space(
    tmp_path: Path, monkeypatch, file_system, is_written
) -> None:
    """The reserve cannot be compressed on ZFS and unknown file systems, and costs no writes on ext4."""
    monkeypatch.setattr(reserve, "file_system_type", lambda _: file_system)
    reserve.Reserve(tmp_path).refill(free_bytes=2 * MIB, free_page_bytes=0)
    content = (tmp_path / reserve.RESERVE_FILE).read_bytes()
    assert (len(content), len(zlib.compress(content)) >= MIB) == (MIB, is_written)


def test_reserve_that_is_a_hole_is_replaced(tmp_path: Path) -> None:
    """A reserve without blocks, as a sparse copy or an earlier version on ZFS leaves it, is allocated again."""
    (file := tmp_path / reserve.RESERVE_FILE).touch()
    os.truncate(file, RESERVE_BYTES)
    reserve.Reserve(tmp_path).refill(free_bytes=2 * MIB, free_page_bytes=0)
    assert file.stat().st_size == MIB
    reserve.Reserve(tmp_path)
    assert file.stat().st_size == MIB


def test_learning_inode_generations_is_no_restore(tmp_path: Path, monkeypatch) -> None:
    """Earlier versions read no generations on 32 bits. After an upgrade, only a changed one indicates a copy."""
    generation = None

    def ioctl(_file, _request, buffer):
        if generation is None:
            raise OSError(errno.ENOTTY, "unknown request")
        buffer[0] = generation

    monkeypatch.setattr(data_dir.fcntl, "ioctl", ioctl)
    start(tmp_path / "node")
    assert not start(tmp_path / "node")
    generation = 1
    assert not start(tmp_path / "node")
    generation = 2
    assert start(tmp_path / "node")


NARROW_LONG = """
local format, parse = string.format, tonumber
local function narrowed(value, ...)
  if value == nil then return end
  if type(value) == "number" and value % 1 == 0 then value = math.max(0, math.min(value, 2 ^ 31 - 1)) end
  return value, narrowed(...)
end
function string.format(template, ...) return format(template, narrowed(...)) end
function tonumber(text, base)
  local number = parse(text, base)
  return base and number and math.min(number, 2 ^ 32 - 1) or number
end
"""


def test_lua_converts_integers_as_on_64_bits(monkeypatch) -> None:
    """A Lua whose `long` is too narrow formats and parses large integers like this machine's."""

    def narrow_runtime(**options):
        (runtime := LuaRuntime(**options)).execute(NARROW_LONG)
        return runtime

    def reply():
        lua = worker.LuaWorker(None)
        lua._load(b"sha", INTEGERS_SCRIPT.encode())
        return lua._run_script(b"sha", [], [], 2, []).split(b"\r\n")

    expected = reply()
    assert b'["1798281600000"]' in expected
    monkeypatch.setattr(worker, "LuaRuntime", narrow_runtime)
    assert reply() == expected
