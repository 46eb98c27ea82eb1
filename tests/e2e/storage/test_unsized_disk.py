"""A file system that reports no size is not a full one."""

import os
import sqlite3
import subprocess
from contextlib import closing

import pytest

from peernode.client.blobs import Blobs

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..http.http_client import HttpClient


def test_node_on_ramfs_is_healthy(daemons: Daemons) -> None:
    """A node on ramfs takes blobs and shards, lets other programs read its database, and exports no free space."""
    a = daemons("a")
    a.directory.mkdir(parents=True)
    mount = ["mount", "-t", "ramfs", "-o", "mode=0700", "ramfs", a.directory]
    if (mounted := subprocess.run(mount, capture_output=True, text=True, check=False)).returncode != 0:
        pytest.skip(f"ramfs cannot be mounted: {mounted.stderr.strip()}")
    try:
        http = HttpClient(a).start()
        assert (
            daemons.command("keyspace", "create", "parts", "--shards", "2", "--replicas", "1").returncode == 0
        )
        with a.connect() as node:
            node.put("key", b"value", keyspace="parts")
            with Blobs(node, "default").upload(100_000) as upload:
                upload.add(os.urandom(100_000))
                node.put("large", upload.finish().packed)
            wait_until(lambda: node.health()["reasons"] == [], what="a healthy node")
        metrics = http.get("/metrics").body
        assert (b"store_writable 1" in metrics, b"disk_free_bytes" in metrics) == (True, False)
        with closing(sqlite3.connect(a.directory / "store.sqlite")) as other:
            assert other.execute("PRAGMA user_version").fetchone()[0] > 0
    finally:
        subprocess.run(["umount", "--lazy", a.directory], check=True)
