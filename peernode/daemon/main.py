"""The entry point of `peernode run`: turns its options into a running daemon, and returns the exit code.

The `ready` line goes to standard output; hints and errors go to standard error. The exit code is 0 after a stop or
a graceful leave, 1 after a failure, 2 for invalid options, and 7 if the cluster does not admit the node.
"""

import gc
import json
import os
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import trio

from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.limits import NAME_CHARS_MAX
from peernode.protocol.membership.tags import check_tags
from peernode.protocol.types import NodeId, node_text

from ..client.tunnel.client_certificate import Credential
from ..frontends.dns.config import DnsConfig
from ..frontends.http.config import HttpConfig
from ..frontends.redis.config import RedisConfig
from ..limits import LEAVES_MAX, UNAUTHENTICATED_MAX
from ..log import Log
from ..memory_budget import budget_for
from ..net.local_addresses import reaches_listener
from ..run_options import RunOptions
from ..runtime.data_dir import DataDir, DataDirError, members_in
from ..runtime.fault_injection import FAULTS_VARIABLE, FaultInjectionError, FaultInjector
from ..runtime.runtime import Runtime
from ..runtime.time_and_random import Environment, MachineClock, RealEnvironment
from ..system import daemon_registry
from ..system.resource_limits import raise_file_limit, share_arena_if_limited
from ..system.service_manager import EXIT_RETRY, Stage, is_service, notify
from ..system.socket_group import group_id, shared_path
from ..text.file_names import path_variable
from .bootstrap import JoinRefused, change_cluster, create_cluster, join_cluster, read_ticket, ticket_for
from .client_ports import check_no_shared_passwords, load_tls, open_dns, open_http, open_redis, reopened_http
from .console import notice_if_slow, print_line, print_notice
from .existing_cluster_hint import confirm_second_cluster, suggest_existing_nodes
from .fatal_errors import (
    InvalidOption,
    StartError,
    caused_by_option,
    describe_fatal_error,
    is_corruption,
    parsing_option,
)
from .http_frontend import answering_probes
from .leaf_start import check_role, ensure_enrolled
from .local_socket import open_socket_or_spare, remove_socket
from .peer_port import PeerPort, normalize_address, open_peer_port
from .registration import register, register_moved, restore_runtime_files
from .sd_notify import notify_pause, without_delaying_boot
from .secret_start import enroll, load_secret
from .serve import DaemonSetup, serve
from .store_repair import repair_store
from .witness_checks import is_witness

FILES_WANTED = 4096
"""The limit of open files to ask for, besides leaves and handshakes. Links, clients and the store need many."""

ERROR_CODES = {2: "invalid", 7: "not_allowed"}
"""The error code that `--json` prints for an exit code."""


def run_daemon(options: RunOptions) -> int:
    """Run a daemon until it stops, and return its exit code."""
    share_arena_if_limited()
    terminated: list[int] = []

    def terminate(number: int, _: object) -> None:
        terminated.append(number)
        signal.raise_signal(signal.SIGINT)

    # Shells let the background jobs of a script ignore Ctrl-C. The first process of a container ignores SIGTERM.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, terminate)
    # The signal mask is inherited, and the parent process may have blocked signals while it started this one.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    try:
        options = with_name(options)
        if trio.run(run, options, RealEnvironment(), clock=MachineClock()):
            notify_pause("starting again")
            restart_process()
    except BaseException as raised:
        error = first_exception(raised)
        if isinstance(error, KeyboardInterrupt):
            return 0 if terminated else 130
        if is_corruption(error):
            notify_pause("repairing the database")
            try:
                with (
                    locked_data_dir(data_dir_path(options)) as data_dir,
                    reopened_http(options) as http,
                    answering_probes(http, "is repairing its database"),
                ):
                    done = repair_store(data_dir, error, time.time_ns() // 1_000_000, options.memory_bytes)
            except StartError as failed:
                error = failed
                done = None
            if done is not None:
                print_notice(done)
                restart_process()
        if (description := describe_fatal_error(error, partial(data_dir_path, options))) is None:
            raise
        code, message, hint = description
        blamed = error.options if isinstance(error, StartError) else ()
        if place := next(filter(None, map(options.places.get, blamed)), None):
            message = f"{place}: {message}"
        notify(STATUS=Stage.FAILED.line(f"{message}; {hint}" if hint else message))
        if options.is_json:
            named = {"code": ERROR_CODES.get(code, "internal"), "message": message, "hint": hint}
            print_line(sys.stderr, json.dumps({"error": named}, ensure_ascii=False))
        else:
            print_notice(f"error: {message}", f"hint: {hint}" if hint else "")
        return EXIT_RETRY if code == 2 and is_service() and may_be_late(options, blamed) else code
    return 0


def may_be_late(options: RunOptions, blamed: tuple[str, ...]) -> bool:
    """Return whether an option that has caused an error names a file or group, which may appear after the boot."""
    return any(name == "socket_group" or isinstance(getattr(options, name), Path) for name in blamed)


def restart_process() -> NoReturn:
    """Replace this process with a new daemon that has the same command line."""
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def init_data_dir(options: RunOptions) -> Path:
    """Create a cluster in an empty data directory, and return its path. Raises `StartError`."""
    environment = RealEnvironment()
    path = data_dir_path(options)
    with locked_data_dir(path) as data_dir:
        if data_dir.is_member:
            raise StartError(f"{path} belongs to a cluster already", "start it with: peernode run")
        create_cluster(data_dir, environment)
        print_cluster_key_notice(data_dir)
    return path


async def run(options: RunOptions, environment: Environment) -> bool:
    """Start a daemon and run it until it stops.

    Returns whether the process must restart immediately. Raises `StartError` or `Halted`.
    """
    name = node_name(options)
    check_own_tags(options)
    check_no_shared_passwords(options)
    group = shared_group(options)
    secret = load_secret(options)
    raise_file_limit(FILES_WANTED + UNAUTHENTICATED_MAX + 2 * LEAVES_MAX)
    log = Log(options.log_level, lambda: environment.now().wall_ms)
    certificate = load_tls(options, log, environment)
    faults = open_faults()
    path = data_dir_path(options)
    default = daemon_registry.socket_path(path) if group is None else shared_path(options.cluster, name)
    local_path = (options.socket or default).absolute()
    with locked_data_dir(path) as data_dir, ExitStack() as cleanup:
        check_role(options, data_dir)
        only_votes = is_witness(options, data_dir)
        port = await open_peer_port(options, data_dir)
        http = open_http(options, certificate)
        tags = node_tags(options, http)
        log.debug("daemon.listening", address=port.listens_at)
        has_lost_store = data_dir.has_lost_store
        if has_lost_store:
            print_notice(
                f"{data_dir.database} is gone: this node has lost its keys, "
                "and will fetch those that other members hold"
            )
        notify(STATUS=Stage.WAITING.line("joining" if options.seeds or options.ticket else "starting"))
        # A mistake in these options must not leave a new cluster behind. But a join can take long, and clients
        # would hang at ports that are open meanwhile.
        may_join = secret is None and (options.seeds or options.ticket)
        listeners = None if may_join else open_listeners(options, local_path, group, cleanup)
        if secret is not None:
            enroll(data_dir, secret, environment)
        with answering_probes(http, "has not joined its cluster yet"):
            admission = await ensure_admitted(options, data_dir, port, environment, log)
        address = port.own_address(data_dir, admission.seeds)
        if only_votes:
            data_dir.mark_as_witness()
        keys = Ed25519Keys(data_dir.node_key(b""), data_dir.chains())
        redis, dns, local = listeners or open_listeners(options, local_path, group, cleanup)
        registration = daemon_registry.Registration(
            pid=os.getpid(),
            started=daemon_registry.process_started(os.getpid()) or "unknown",
            name=name,
            cluster=options.cluster,
            cluster_id=(keys.cluster_id if admission.uplink is None else admission.uplink.cluster).hex(),
            socket=str(local_path),
            address=address,
            data_dir=str(path),
        )
        setup = DaemonSetup(
            data_dir=data_dir,
            keys=keys,
            name=name,
            address=address,
            listener=port.listener,
            uplink=admission.uplink,
            local=local,
            local_path=str(local_path),
            seeds=admission.seeds,
            secret_id=secret.id if secret is not None else b"",
            secret_created_ms=secret.created_ms if secret is not None else 0,
            options=options,
            certificate=certificate,
            memory=budget_for(options.memory_bytes),
            has_lost_store=has_lost_store,
            tags=tags,
            is_witness=only_votes,
            faults=faults,
            socket_group=group,
            redis=redis,
            http=http,
            dns=dns,
            restore=partial(restore_runtime_files, registration, group),
            on_moved=partial(register_moved, registration) if port.follows_machine else None,
        )
        register(registration)
        cleanup.callback(daemon_registry.unregister, registration)
        return await serve_until_signal(setup, environment, log, admission.is_new, options.is_json)


def open_listeners(
    options: RunOptions, local_path: Path, group: int | None, cleanup: ExitStack
) -> tuple[RedisConfig | None, DnsConfig | None, socket.socket]:
    """Open the Redis and DNS ports, and the local socket, whose file `cleanup` removes. Raises `StartError`."""
    listeners = open_redis(options), open_dns(options), open_socket_or_spare(local_path, group)
    cleanup.callback(remove_socket, local_path)
    return listeners


@caused_by_option("tags")
def check_own_tags(options: RunOptions) -> None:
    """Raise `StartError` if the tags in the options are invalid."""
    if why := check_tags(options.tags):
        raise InvalidOption(why)


def node_tags(options: RunOptions, http: HttpConfig | None) -> dict[str, str]:
    """Return the tags in the options and those of the HTTP frontend. Raises `StartError` if they are too many."""
    tags = options.tags if http is None else http.tags | options.tags
    if why := check_tags(tags):
        hint = "--http adds one tag, or two with TLS, which count towards the limit on a node's tags"
        raise InvalidOption(why, hint)
    return tags


class Admission(NamedTuple):
    """How a node belongs to its cluster. A member has `seeds`, and a leaf has the credential `uplink`."""

    seeds: tuple[str, ...] = ()
    is_new: bool = False
    """Whether this start has created the cluster."""
    uplink: Credential | None = None


async def ensure_admitted(
    options: RunOptions, data_dir: DataDir, port: PeerPort, environment: Environment, log: Log
) -> Admission:
    """Wait until the node is a member or a leaf of a cluster, which it may be already."""
    with without_delaying_boot("no member has admitted this node yet"):
        if port.listener is None:
            return Admission(uplink=await ensure_enrolled(options, data_dir, environment, log))
        seeds, is_new = await ensure_membership(
            options, data_dir, port.listener, port.listens_at, environment, log
        )
        return Admission(seeds, is_new)


async def serve_until_signal(
    setup: DaemonSetup, environment: Environment, log: Log, is_new: bool, is_json: bool
) -> bool:
    """Run the daemon until a signal or a leave stops it. Return whether the process must restart immediately."""
    stop = trio.Event()

    def on_ready(runtime: Runtime, through: NodeId | None) -> None:
        member = runtime.node.members.get(through) if through is not None else None
        ready = {
            "name": setup.name,
            "id": node_text(runtime.keys.node_id),
            "address": runtime.node.record.address,
            "socket": setup.local_path,
            "cluster_id": runtime.keys.cluster_id.hex(),
            "new": is_new or runtime.node.has_formed_cluster,
            "through": member.record.name if member else through and node_text(through)[:8],
        }
        if setup.uplink is not None:
            ready |= {"leaf": True, "cluster_id": setup.uplink.cluster.hex()}
        log.bar.clear()
        print_line(sys.stdout, json.dumps(ready, ensure_ascii=False) if is_json else ready_line(ready))

    with trio.open_signal_receiver(*stop_signals()) as signals:  # before the `ready` line is printed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_on_signal, signals, stop)
            nursery.start_soon(freeze_startup_objects)
            again = await serve(setup, environment, log, stop, on_ready)
            nursery.cancel_scope.cancel()
    return again and not stop.is_set()


async def freeze_startup_objects() -> None:
    """Exempt the objects created at startup from Python's garbage collection.

    This task runs when `serve` first waits, after the node is constructed. Each full collection would otherwise
    spend 50 ms on the node's caches.
    """
    gc.freeze()


def ready_line(ready: dict[str, object]) -> str:
    """Return the text form of the line that announces that the node is ready."""
    how = f"through {ready['through']}" if ready["through"] else "new" if ready["new"] else "alone"
    how, address = ("leaf", "none") if "leaf" in ready else (how, ready["address"])
    peers = f"{ready['name']} {ready['id']} peers {address}"
    return f"ready {peers} socket {ready['socket']} cluster {ready['cluster_id']} ({how})"


def stop_signals() -> list[signal.Signals]:
    """Return the signals that stop the daemon: SIGTERM, SIGINT, and SIGHUP unless `nohup` is used."""
    ignores_hangup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT, *([] if ignores_hangup else [signal.SIGHUP])]


async def stop_on_signal(signals: AsyncIterator[int], stop: trio.Event) -> None:
    """Start a graceful leave at the first signal, and exit immediately at the second."""
    async for _ in signals:
        if stop.is_set():
            raise KeyboardInterrupt
        notify(STOPPING=1)
        stop.set()


async def ensure_membership(
    options: RunOptions,
    data_dir: DataDir,
    listener: trio.socket.SocketType,
    listens_at: str,
    environment: Environment,
    log: Log,
) -> tuple[tuple[str, ...], bool]:
    """Create or join a cluster unless the node is a member. Return the seeds, and whether the cluster is new."""
    with caused_by_option("seeds"):
        seeds = tuple(normalize_address(seed) for seed in options.seeds)
    is_new = not data_dir.is_member and options.ticket is None and not seeds
    try:
        may_change = data_dir.is_member and options.secret_file is None
        if may_change and change_cluster(data_dir, options.ticket, seeds, daemon_registry.running()):
            print_notice("joining the other cluster: the cluster in this data directory was never used")
        if is_new and data_dir.pending_join:
            why = (
                f"an earlier attempt to join a cluster at {', '.join(data_dir.pending_join)} did not complete"
            )
            hint = (
                "run the command again with --ticket or --seed; "
                "to create a new cluster instead: peernode init"
            )
            raise StartError(why, hint, code=7)
        if is_new:
            confirm_second_cluster(options)
            create_cluster(data_dir, environment)
            print_cluster_key_notice(data_dir)
            suggest_existing_nodes(options, data_dir.path, daemon_registry.running())
        elif not data_dir.is_member and options.ticket is not None:
            with caused_by_option("ticket"):
                ticket = read_ticket(options.ticket)
            # Machines in separate networks can have the same address. From here, that address reaches only this
            # node.
            addresses = tuple(
                seed for seed in seeds or ticket.addresses if not reaches_listener(seed, listens_at)
            )
            data_dir.save_pending_join(addresses)
            with notice_if_slow(admission_text(addresses)):
                await join_cluster(data_dir, ticket, addresses, seeds, environment, log, listener)
        elif not data_dir.is_member:
            data_dir.save_pending_join(seeds)
            with notice_if_slow(admission_text(seeds)):
                ticket = await ticket_for(seeds, listens_at, environment, log)
                await join_cluster(data_dir, ticket, ticket.addresses, seeds, environment, log)
    except JoinRefused as refused:
        data_dir.save_pending_join(())
        with caused_by_option("ticket", "seeds"):
            raise StartError(str(refused), refused.hint, code=7) from None
    return tuple(dict.fromkeys((*seeds, *data_dir.seeds()))), is_new


def admission_text(addresses: tuple[str, ...]) -> str:
    asked = ", ".join(addresses) or "no address"
    return f"no member has admitted this node yet (asking {asked}); Ctrl-C cancels the join"


def print_cluster_key_notice(data_dir: DataDir) -> None:
    print_notice(
        f"new cluster: its key is {data_dir.cluster_key_file}",
        "keep a copy of that file elsewhere: it is the only key that can revoke members",
    )


@caused_by_option("socket_group")
def shared_group(options: RunOptions) -> int | None:
    """Return the id of the Unix group that may use the local socket, or None without `--socket-group`."""
    with parsing_option("--socket-group: "):
        return None if options.socket_group is None else group_id(options.socket_group)


def open_faults() -> FaultInjector | None:
    """Return the network fault injector for tests, or None unless its environment variable is set."""
    file = path_variable(FAULTS_VARIABLE)
    try:
        return FaultInjector(Path(file)) if file else None
    except FaultInjectionError as error:
        raise StartError(str(error)) from None


@contextmanager
def locked_data_dir(path: Path) -> Iterator[DataDir]:
    """Open and lock the data directory. New parent directories are private to this user, whatever the umask."""
    mask = os.umask(0o077)
    try:
        data_dir = open_data_dir(path)
    finally:
        os.umask(mask)
    if data_dir.had_group_access:
        print_notice(f"removed group permissions from {path} (some orchestrators add them to volumes)")
    try:
        yield data_dir
    except DataDirError as error:
        raise StartError(str(error)) from None
    finally:
        data_dir.close()


@caused_by_option("data_dir")
def open_data_dir(path: Path) -> DataDir:
    try:
        return DataDir(path)
    except DataDirError as error:
        raise StartError(str(error)) from None
    except OSError as error:
        hint = "set PEERNODE_HOME to a directory on a local disk that this user may write to"
        raise StartError(f"cannot use the data directory {path}: {error.strerror}", hint) from None


@caused_by_option("cluster")
def data_dir_path(options: RunOptions) -> Path:
    """Return the directory of `--data-dir`, or else the default one for the cluster and the name of the node."""
    if options.data_dir is not None:
        return options.data_dir.absolute()
    with parsing_option():
        return daemon_registry.data_dir(options.cluster, node_name(options))


def with_name(options: RunOptions) -> RunOptions:
    """If no node name was given, use the name of the only node that has a data directory on this machine.

    The default name is the host name. A recreated container or machine may have a new host name, and would
    otherwise create a new cluster.
    """
    path = data_dir_path(options)
    if options.name is None and options.data_dir is None and not os.path.lexists(path):
        match list(members_in(path.parent).items()):
            case [(other, False)] if not other.startswith(path.name):  # otherwise it may be a backup copy
                print_notice(
                    f"starting as {other}, the only node with a data directory on this machine; "
                    f"to create a new node: --name {path.name}"
                )
                return replace(options, name=other)
    return options


@caused_by_option("name")
def node_name(options: RunOptions) -> str:
    """Return the requested node name, or else the host name converted to a valid node name."""
    name = options.name
    if name is None:
        host = socket.gethostname().lower()
        # Some hosts are named after their IP address.
        host = host if host.replace(".", "").isdigit() else host.split(".")[0]
        name = (
            "".join(c if c.isalnum() and c.isascii() else "-" for c in host).strip("-")[:NAME_CHARS_MAX]
            or "node"
        )
    with parsing_option():
        return daemon_registry.check_name(name)


def first_exception(error: BaseException) -> BaseException:
    """Return the first leaf exception of nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
