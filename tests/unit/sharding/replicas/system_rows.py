"""Writes rows of the system keyspace."""

from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE


def write_system_rows(cluster, rig, rows):
    class WriteRows:
        pass

    def write(turn, _):
        for key, value in rows.items():
            rig.node.components.replica.put(turn, (SYSTEM_KEYSPACE, key), value, 0)

    rig.node._handlers[WriteRows] = write
    cluster.handle(rig, WriteRows())
