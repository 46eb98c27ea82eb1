"""The keyspace notification `new`."""

from pathlib import Path

from ..harness.daemons import daemons_in
from .resp import RespClient, split_array
from .servers import free_port

CASES = {
    "SET k 1, DEL k, SET k 2, SET k 3": "new set del new set set",
    "SET k 1, RENAME k other, SET k 2": "new set rename_from new set",
    "SET k 1, MOVE k 1, SET k 2": "new set move_from new set",
    "MSET k 1 other 2, COPY other k REPLACE, RENAME other k": "new set new copy_to new rename_to",
    "HSET k f 1, HDEL k f, SADD k m": "new hset hdel del new sadd",
}


def test_recreated_key_is_new(tmp_path: Path) -> None:
    """A key that is removed and written again in one commit is reported as new again."""
    with daemons_in(tmp_path) as daemons:
        port = free_port()
        daemons("a").start("--redis", f"127.0.0.1:{port}")
        for commands, expected in CASES.items():
            with RespClient(port) as client, RespClient(port) as listener:
                client("FLUSHALL")
                client("CONFIG", "SET", "notify-keyspace-events", "KAn")
                listener("PSUBSCRIBE", "*")
                client.ask(("MULTI",), *(it.split() for it in commands.split(",")), ("EXEC",))
                client("SET", "end", "")
                events = []
                while not (message := split_array(listener.answer()))[2].endswith(b":end\r\n"):
                    if message[2].endswith(b"@0__:k\r\n"):
                        events.append(message[3].split()[1].decode())
                assert events == expected.split(), commands
