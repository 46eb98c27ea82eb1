"""The error type of local clusters. It subclasses the client's error, and so uses the same exit codes."""

from ..client import PeernodeError


class ClusterError(PeernodeError):
    """An operation on a local cluster failed. Unless a `code` is given, the CLI exits with status 1."""

    code = "failed"
