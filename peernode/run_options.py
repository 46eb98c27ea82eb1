"""The options of `peernode run`, as the command line passes them to the daemon."""

from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The daemon's startup options, all of which have defaults. See `peernode run --help`."""

    name: str | None = None
    cluster: str = "dev"
    seeds: tuple[str, ...] = ()
    ticket: str | None = None
    leaf: bool = False
    listen: str | None = None
    advertise: str | None = None
    data_dir: Path | None = None
    socket: Path | None = None
    tags: dict[str, str] = field(default_factory=dict)
    log_level: str = "info"
    votes: bool = True
    no_relay: bool = False
    no_compression: bool = False
    conditions: dict[str, str] = field(default_factory=dict)
    """The mode for the conditional requests of each keyspace. That of the empty name applies to all others."""
    network: str = "lan"
    dead_after_ms: int | None = None
    """The longest outage of this node that is not a death, or None for that of `network`."""
    memory_bytes: int | None = None
    """The memory target of the process, or None to follow the machine and the cgroup."""
    witness: bool = False
    socket_group: str | None = None
    """The name or id of a Unix group whose users may also use keys, events and the cache through the socket."""
    is_json: bool = False
    """Whether to print startup messages and errors as JSON."""
    redis: str | None = None
    """The listen address of the Redis frontend, or None to disable it."""
    redis_cluster: str | None = None
    """The listen address for Redis Cluster clients, or None to disable that port."""
    redis_cluster_advertise: str | None = None
    redis_password_file: Path | None = None
    redis_databases: dict[int, str] = field(default_factory=dict)
    """The keyspace for each Redis database number that does not use its default keyspace."""
    redis_locks: tuple[str, ...] = ()
    """Patterns of the Redis keys that are treated as cluster-wide locks."""
    http: str | None = None
    """The listen address of the HTTP frontend, or None to disable it."""
    http_token_file: Path | None = None
    http_hosts: tuple[str, ...] = ()
    """Additional names that the HTTP frontend accepts in the Host header."""
    dns: str | None = None
    """The listen address of the DNS frontend, or None to disable it."""
    dns_domain: str | None = None
    secret_file: Path | None = None
    expect: int | None = None
    """The number of nodes that form a new cluster from the secret, or None if this node only joins."""
    require_user: bool = False
    tls_cert: Path | None = None
    tls_key: Path | None = None
    no_tls: bool = False
    """Whether users may send their passwords from other machines without TLS."""
    places: dict[str, str] = field(default_factory=dict)
    """The environment variable, or the file and line, that set each option, for error messages."""
