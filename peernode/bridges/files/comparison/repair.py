"""Reverts the local differences that `peernode files verify` has found, for its option `--repair`."""

from collections.abc import Collection
from contextlib import closing

from ....client import Client, PeernodeError
from ....client.blobs import Blobs
from ...main_loop import invalid_error
from ..history.replacer import Replacer
from ..large.large_format import file_version_store
from ..merge_plan import write_order
from ..path_versions import MODE_KEY, display_path
from .verify import current_body, difference, keys_of


def repair(
    node: Client, keyspace: str, replacer: Replacer, paths: Collection[bytes], prefix: bytes
) -> tuple[list[bytes], dict[bytes, str]]:
    """Give each path the cluster's version. Return the paths that were changed, and why others could not be."""
    store, blobs = file_version_store(node, keyspace, prefix), Blobs(node, keyspace)
    if all(key == MODE_KEY for key in keys_of(node, keyspace, prefix)):
        part = f"{display_path(prefix)} in " if prefix else ""
        text = f"nothing was repaired, because {part}the keyspace {keyspace!r} is empty on this node"
        raise invalid_error(
            text, "pass the directory's keyspace with --keyspace, or wait for the node to fill"
        )
    repaired, failures = [], {}
    with replacer.writing():
        for path in write_order({path: not current_body(store.read([path])[path]).kind for path in paths}):
            body = current_body(store.read([path])[path])
            try:
                if not difference(current := replacer.read(path), body):
                    continue
                if body.large_content:
                    with closing(blobs.read(body.large_content.reference)) as chunks:
                        replacer.replace(path, current, body, chunks)
                else:
                    replacer.replace(path, current, body)
                repaired.append(path)
            except OSError as error:
                failures[path] = error.strerror or str(error)
            except PeernodeError as error:
                if error.code != "unavailable":
                    raise
                failures[path] = error.message
    return sorted(repaired), failures
