"""A local cluster for tests, and a background write load that records acknowledged writes."""

import threading

from peernode.client import Client, PeernodeError
from peernode.sandbox import LocalCluster


class Cluster(LocalCluster):
    """A local cluster whose clients are closed with it."""

    def __init__(self) -> None:
        super().__init__()
        self._clients: list[Client] = []

    def clients(self, *names: str) -> list[Client]:
        opened = [self.connect(name) for name in names]
        self._clients += opened
        return opened

    def end(self) -> None:
        for client in self._clients:
            client.close()
        self.down(purge=True)


class WriteLoad:
    """Writes continuously through each named node, with one thread each, and records acknowledged writes."""

    def __init__(self, cluster: Cluster, names: list[str]) -> None:
        self._cluster, self._names = cluster, names
        self._stopped = threading.Event()
        self.acknowledged: dict[bytes, bytes] = {}
        self.refused = 0
        self._threads = [threading.Thread(target=self._write, args=(name,)) for name in names]

    def __enter__(self) -> WriteLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _write(self, name: str) -> None:
        number = 0
        node: Client | None = None
        while not self._stopped.is_set():
            key, content = f"{name}/{number}", f"{number}"
            number += 1
            try:
                node = node or self._cluster.connect(name, timeout_s=2)
                node.put(key, content)
                self.acknowledged[key.encode()] = content.encode()
            except PeernodeError:
                self.refused += 1
                if node is not None:
                    node.close()
                node = None
                self._stopped.wait(0.02)
        if node is not None:
            node.close()


def value(client: Client, key: str) -> bytes | None:
    item = client.get(key)
    return item.value if item is not None else None


def digests(nodes: list[Client]) -> set[str]:
    return {node.status()["digest"] for node in nodes}


def states(client: Client) -> dict[str, str]:
    return {member["name"]: member["state"] for member in client.members()}


def dead(nodes: list[Client]) -> list[str]:
    return [name for node in nodes for name, state in states(node).items() if state == "dead"]
