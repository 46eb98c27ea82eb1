"""Opens the listening ports for Redis, HTTP and DNS clients, according to the options of `peernode run`."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from peernode.protocol.limits import ADDRESS_CHARS_MAX

from ..frontends.dns import config as dns
from ..frontends.http import config as http
from ..frontends.redis import config as redis
from ..limits import DNS_DOMAIN_CHARS_MAX
from ..log import Log
from ..net.address import is_own_machine, join_address, split_address
from ..net.certificate_files import CertificateFileError
from ..net.listen_addresses import Listener, open_client_listener
from ..net.local_addresses import WILDCARD_HOSTS
from ..net.server_certificate import ServerCertificate
from ..run_options import RunOptions
from ..runtime.time_and_random import Environment, RealEnvironment
from ..service_keys import is_dns_label
from ..text.file_names import shown_name
from ..text.pasted_input import NotUtf8Error, as_utf8
from .console import print_notice, warn_if_public
from .fatal_errors import InvalidOption, StartError, caused_by_option, parsing_option
from .listen_errors import listen_error

PASSWORD_BYTES_MAX = 1024
PASSWORD_FILE_BYTES_MAX = 16 * PASSWORD_BYTES_MAX
COMMENT_MARKS = (b"#", b"; ", b"// ")


class PortOptions(NamedTuple):
    """The option names and default port of a client frontend, and which program is likely to occupy that port."""

    option: str
    secret: str
    default: int
    likely_occupant: str
    secret_option: str


REDIS = PortOptions("--redis", "password", redis.DEFAULT_PORT, "Redis", "--redis-password-file")
REDIS_CLUSTER = REDIS._replace(option="--redis-cluster", default=redis.DEFAULT_CLUSTER_PORT)
HTTP = PortOptions("--http", "token", http.DEFAULT_PORT, "another node", "--http-token-file")
DNS_OCCUPANT = "another node, Consul or a resolver, with TCP or UDP"


@caused_by_option("tls_cert", "tls_key", "no_tls")
def load_tls(options: RunOptions, log: Log, environment: Environment) -> ServerCertificate | None:
    """Check the TLS options, and return the certificate of the client ports, if any. Raises `StartError`."""
    if options.tls_cert is None and options.tls_key is None:
        return None
    if options.no_tls:
        raise InvalidOption(
            "--no-tls cannot be combined with --tls-cert or --tls-key",
            "to use TLS, leave out --no-tls",
        )
    if options.tls_cert is None or options.tls_key is None:
        raise InvalidOption(
            "--tls-cert and --tls-key must be given together",
            "if one file contains both the certificate and its key, pass it to both options",
        )
    if options.redis is None and options.redis_cluster is None and options.http is None:
        raise InvalidOption(
            "--tls-cert was given, but there is no Redis or HTTP port",
            "add --redis, --redis-cluster or --http; links between nodes always use the cluster's own certificates",
        )
    try:
        certificate = ServerCertificate(
            options.tls_cert, options.tls_key, log, lambda: environment.now().wall_ms
        )
    except CertificateFileError as error:
        raise InvalidOption(str(error), error.hint) from None
    warn_if_public(options.tls_key, "TLS key", "impersonate this node")
    return certificate


@caused_by_option("redis", "redis_password_file", "redis_databases", "redis_locks")
def open_redis(options: RunOptions) -> redis.RedisConfig | None:
    """Open the Redis ports, or return None if neither was requested. Raises `StartError`."""
    if options.redis_cluster is None and options.redis_cluster_advertise is not None:
        with caused_by_option("redis_cluster_advertise"):
            raise InvalidOption(
                "--redis-cluster is missing, but --redis-cluster-advertise was given",
                "add --redis-cluster to serve Redis Cluster clients",
            )
    if options.redis is None and options.redis_cluster is None:
        if options.redis_password_file is not None or options.redis_databases or options.redis_locks:
            raise InvalidOption(
                "--redis is missing, but other --redis-* options were given",
                "add --redis to serve Redis clients",
            )
        return None
    listener = None
    password = None
    cluster_listener = None
    cluster_address = ""
    if options.redis is not None:
        listener, password = open_port(REDIS, options.redis, options.redis_password_file, options)
    if options.redis_cluster is not None:
        with caused_by_option("redis_cluster"):
            cluster_listener, password = open_port(
                REDIS_CLUSTER, options.redis_cluster, options.redis_password_file, options
            )
        cluster_address = advertised_redis_address(cluster_listener, options.redis_cluster_advertise)
    return redis.RedisConfig(
        listener, password, options.redis_databases, options.redis_locks, cluster_listener, cluster_address
    )


@caused_by_option("redis_cluster_advertise")
def advertised_redis_address(listener: Listener, advertise: str | None) -> str:
    """Return the address of the Redis Cluster port for the member record. Raises `StartError`.

    A wildcard host is omitted, so that clients are sent to the host that the node advertises to its peers.
    """
    host, port = listener.address
    if advertise is not None:
        host, port = split_option("--redis-cluster-advertise", advertise, port, host)
        if port == 0 or len(host) > ADDRESS_CHARS_MAX - 2:
            raise InvalidOption(
                f"cannot advertise {advertise}: Redis clients cannot connect to that address",
                "specify an address of this machine that the clients can reach",
            )
    return f":{port}" if host in WILDCARD_HOSTS else join_address(host, port)


@caused_by_option("http", "http_token_file", "http_hosts")
def open_http(options: RunOptions, certificate: ServerCertificate | None) -> http.HttpConfig | None:
    """Open the HTTP port, or return None if `--http` was not given. Raises `StartError`."""
    if options.http is None:
        if options.http_token_file is not None or options.http_hosts:
            raise InvalidOption(
                "--http is missing, but other --http-* options were given", "add --http to serve HTTP"
            )
        return None
    listener, token = open_port(HTTP, options.http, options.http_token_file, options)
    names = {"localhost", socket.gethostname()}
    for address in filter(None, (options.http, options.advertise, *options.http_hosts)):
        with caused_by_option("http_hosts"), parsing_option("--http-host: "):
            names.add(split_address(address)[0])
    hosts = frozenset(name.lower().removesuffix(".") for name in names)
    return http.HttpConfig(listener, token, hosts, certificate, options.socket_group)


@contextmanager
def reopened_http(options: RunOptions) -> Iterator[http.HttpConfig | None]:
    """Open the HTTP port of a daemon that has stopped. Yield None if that fails: the next start reports why."""
    config, log = None, Log(options.log_level, lambda: time.time_ns() // 1_000_000)
    with suppress(StartError):
        config = open_http(options, load_tls(options, log, RealEnvironment()))
    with nullcontext() if config is None else config.listener:
        yield config


@caused_by_option("dns", "dns_domain")
def open_dns(options: RunOptions) -> dns.DnsConfig | None:
    """Open the DNS port for TCP and UDP, or return None if `--dns` was not given. Raises `StartError`."""
    if options.dns is None:
        if options.dns_domain is not None:
            raise InvalidOption("--dns is missing, but --dns-domain was given", "add --dns to serve DNS")
        return None
    domain = dns_domain(options)
    host, port = split_option("--dns", options.dns, dns.DEFAULT_PORT)
    with ExitStack() as opened:
        try:
            listener = opened.enter_context(open_client_listener(host, port, warn_of_absent_address))
            datagrams = [
                opened.enter_context(socket.socket(tcp.family, socket.SOCK_DGRAM)) for tcp in listener.sockets
            ]
            for tcp, udp in zip(listener.sockets, datagrams, strict=True):
                udp.setsockopt(*dns.RECEIVE_DESTINATION[tcp.family], 1)
                udp.bind(tcp.getsockname())
                udp.setblocking(False)
        except OSError as error:
            raise listen_error(error, "--dns", host, port, DNS_OCCUPANT) from None
        opened.pop_all()
    if options.require_user or not is_own_machine(host):
        print_notice(
            f"warning: DNS has no login: any client that reaches {join_address(host, port)} "
            "can look up the addresses of services and members"
        )
    return dns.DnsConfig(listener, datagrams, domain)


@caused_by_option("dns_domain")
def dns_domain(options: RunOptions) -> str:
    domain = dns.DEFAULT_DOMAIN if options.dns_domain is None else options.dns_domain.removesuffix(".")
    if len(domain) > DNS_DOMAIN_CHARS_MAX or not all(map(is_dns_label, domain.split("."))):
        raise InvalidOption(
            f"--dns-domain: {options.dns_domain!r} is not a domain name of at most {DNS_DOMAIN_CHARS_MAX} characters",
            f"use letters, digits and hyphens, separated by dots, as in {dns.DEFAULT_DOMAIN}",
        )
    return domain.lower()


def open_port(
    port: PortOptions, address: str, secret_file: Path | None, options: RunOptions
) -> tuple[Listener, bytes | None]:
    """Return a listener and the secret with which its clients must authenticate. Raises `StartError`."""
    host, number = split_option(port.option, address, port.default)
    secret, file_option = None, port.secret_option
    if secret_file is not None:
        with caused_by_option(file_option.removeprefix("--").replace("-", "_")):
            secret = read_password(secret_file, file_option)
        warn_if_public(secret_file, f"{port.secret} file", "log in")
    elif not is_own_machine(host):
        check_exposed_port(port, address, options)
    try:
        return open_client_listener(host, number, warn_of_absent_address), secret
    except OSError as error:
        raise listen_error(error, port.option, host, number, port.likely_occupant) from None


def warn_of_absent_address(host: str) -> None:
    if not ip_address(host).is_loopback:  # `localhost` names ::1 even where IPv6 is switched off
        print_notice(f"warning: not listening on {host}, because this machine does not have that address")


def check_no_shared_passwords(options: RunOptions) -> None:
    """Raise `StartError` if `--require-user` is combined with a password or token that belongs to no user."""
    files = {"redis_password_file": options.redis_password_file, "http_token_file": options.http_token_file}
    for field, file in files.items():
        if options.require_user and file is not None:
            option = "--" + field.replace("_", "-")
            with caused_by_option(field, "require_user"):
                raise InvalidOption(
                    f"--require-user cannot be combined with {option}, whose clients name no user",
                    f"remove {option}, and give each client a password from: peernode user password NAME",
                )


def check_exposed_port(port: PortOptions, address: str, options: RunOptions) -> None:
    """Raise `StartError` unless a port without a shared secret may be reachable from other machines."""
    exposed = f"{port.option} {address}: other machines can reach this address"
    if not options.require_user:
        hint = f"add {port.secret_option} F, or listen on 127.0.0.1; if all clients are users, add --require-user"
        raise InvalidOption(f"{exposed}, and there is no {port.secret}", hint)
    if options.tls_cert is None and not options.no_tls:
        raise InvalidOption(
            f"{exposed}, and with --require-user their passwords would be sent without TLS",
            "add --tls-cert F --tls-key F, or --no-tls if a proxy or the network encrypts the connections",
        )


def read_password(path: Path, option: str = "--redis-password-file") -> bytes:
    """Return the password in the first line of a file. Raises `StartError` if it is missing or too long."""
    try:
        with path.open("rb") as file:
            password, *_ = as_utf8(file.read(PASSWORD_FILE_BYTES_MAX)).splitlines() or [b""]
    except OSError as error:
        raise InvalidOption(f"{option} {shown_name(path)}: {error.strerror}") from None
    except NotUtf8Error as error:
        raise InvalidOption(f"{option} {path} is {error}") from None
    if not 0 < len(password) <= PASSWORD_BYTES_MAX:
        raise InvalidOption(
            f"{path} has no password in its first line, or the password is longer than {PASSWORD_BYTES_MAX} bytes",
        )
    if password.lstrip().startswith(COMMENT_MARKS):
        print_notice(
            f"warning: the first line of {option} {path} looks like a comment, but clients can log in with it; "
            "put the secret on the first line"
        )
    if password != password.strip():
        print_notice(
            f"hint: the password in {path} begins or ends with whitespace, which clients must send too"
        )
    return password


def split_option(option: str, address: str, port: int, host: str = "127.0.0.1") -> tuple[str, int]:
    """Parse the address given with `option`. `port` and `host` are the defaults. Raises `StartError`."""
    with parsing_option(f"{option}: "):
        return split_address(address, port, host)
