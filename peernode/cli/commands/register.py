"""The `register` command, which holds an ephemeral key while a child process runs and its health check passes."""

import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from os import fsencode
from typing import Any

import click

from ...child_command import GRACE_S, ProcessTree, SignalForwarder, shell_exit_code, watchdog_for
from ...client import NoDaemon, PeernodeError
from ...client.service_registration import POLL_INTERVAL_S, EphemeralKey, KeyChannel
from ...client.transport.login import read_password
from ...resilience.health_probes import HTTP_PORTS, parse_url
from ...service_keys import Registration, service_prefix
from ...system.service_manager import Stage, report_stage
from ..argument_parsers import SecretFileName
from ..global_options import Context, Duration, WrapperCommand, client_command
from ..log_timestamps import with_timestamps
from ..service_checks import Checker, CommandProbe, Probe, Verdict, lacks_password, url_probe
from .catalog import service_name
from .kv_crud import KEYSPACE, silence_option

DRAIN_MS = 5000
"""The default drain time: longer than resolvers cache an instance, and shorter than `docker stop` waits."""
CHECK_INTERVAL_MS = 1000
CHECK_INTERVALS_MS = range(10, 24 * 3600 * 1000 + 1)
HOST_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*")
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
"""The signals that begin a drain. SIGHUP is forwarded at once, because many servers reload on it and keep running."""
PASSING: Verdict = ("passing", "")
DRAINING: Verdict = ("draining", "it was asked to stop")

ValueOf = Callable[[Verdict], bytes | None]
"""Returns the value that the key has in a state, or None if the key must not exist."""


@client_command("register", WrapperCommand)
@click.option(
    "--service",
    metavar="NAME",
    callback=service_name,
    help="Register an instance of a service instead of KEY.",
)
@click.option("--port", type=int, metavar="PORT", help="The port of the instance.")
@click.option("--address", metavar="HOST", help="The address of the instance. Default: that of this node.")
@click.option(
    "--weight", type=int, metavar="N", help="The instance's relative share of requests. Default: 1."
)
@click.option("--check", metavar="URL", multiple=True, help="Check an http://, https:// or tcp:// URL.")
@click.option(
    "--check-host",
    metavar="NAME",
    help="Send this host name in HTTP checks, and expect it in the server's certificate.",
)
@click.option(
    "--check-password-file",
    type=SecretFileName(),
    metavar="FILE",
    help="Read the password for a check of http://USER@HOST from this file.",
)
@click.option(
    "--check-command",
    metavar="CMD",
    multiple=True,
    help="Check that this shell command exits with 0.",
)
@click.option(
    "--check-interval",
    type=Duration(),
    metavar="1s",
    help="The time between checks. It is also their timeout, which is at least 1s. Default: 1s.",
)
@click.option(
    "--drain",
    type=Duration(),
    metavar="5s",
    help="On SIGTERM, withdraw the registration, and wait this long before stopping CMD. "
    "Default: 5s with --service or a check.",
)
@KEYSPACE
@silence_option(
    help="Also hide the key on any member that has received nothing from this node for this duration.",
)
@click.argument("key", required=False)
@click.argument("value", default="", metavar="[VALUE] [-- CMD...]")
def register(
    context: Context,
    command: list[str],
    *,
    key: str | None,
    value: str,
    service: str | None,
    check: tuple[str, ...],
    check_host: str | None,
    check_password_file: str | None,
    check_command: tuple[str, ...],
    check_interval: int | None,
    drain: int | None,
    keyspace: str | None,
    silence: int | None,
    **instance: object,
) -> int:
    """Register an instance of a service, or write an ephemeral key, while CMD runs.

    The command exits with CMD's exit code. Without CMD, it runs until interrupted.

    The key disappears from all nodes when CMD exits or crashes, when this command is killed, and while this node is
    dead. The command waits for the daemon to start, and writes the key again whenever it is missing.

    With checks, the instance is offered to load balancers, or KEY is written, once all checks pass. It is withdrawn
    when three rounds of checks in a row fail. `peernode catalog` lists the instances.

    \b
    peernode register --service web --port 8000 --check http://127.0.0.1:8000/healthz -- ./serve
    peernode register backends/10.0.0.4:80 v7 -- ./serve --port 80
    """
    context, tree = with_timestamps(context), ProcessTree()
    given = {name: item for name, item in instance.items() if item is not None}
    if service is not None and (key is not None or keyspace is not None):
        raise click.UsageError("--service takes no KEY, VALUE or --keyspace; a command goes after --")
    full_key, value_of = plain_key(key, value, given) if service is None else instance_key(service, given)
    with ExitStack() as stack:
        guard = stack.enter_context(watchdog_for(tree))  # forks, so it must run before any thread starts
        probes = url_probes(check, check_host, check_password_file) + command_probes(
            check_command, tree, stack
        )
        checker = make_checker(probes, check_interval)
        if drain is None and (service or checker):
            drain = DRAIN_MS
        context.connect_persistent().close()
        connect = partial(KeyChannel, context.socket_path(), timeout_s=context.timeout_s)
        silence_s = None if silence is None else silence / 1000
        keepalive_s = checker.valid_s if checker else None
        held = EphemeralKey(connect, full_key, keyspace, silence_s, keepalive_s)
        registrar = Registrar(context, stack.enter_context(closing(held)), value_of, checker)
        with SignalForwarder(() if drain is None else STOP_SIGNALS) as signals:
            if checker is not None:
                stack.enter_context(checker.running(registrar.changed.set))
            if command:
                child = tree.start(command, {})
                guard.set_deadline()
                signals.forward_to(child)
                report_stage(Stage.RUNNING)
                code = registrar.follow(child, signals, drain)
                tree.pid = None  # the pid may have been reused
                if signals.received:
                    tree.terminate(GRACE_S)
                return shell_exit_code(code)
            registrar.hold(signals, drain)
    signal.raise_signal(signals.received[0])
    return shell_exit_code(-signals.received[0])


def plain_key(key: str | None, value: str, instance: dict[str, Any]) -> tuple[bytes, ValueOf]:
    if instance:
        raise click.UsageError(f"--{next(iter(instance))} requires --service")
    if key is None:
        raise click.UsageError("Missing argument 'KEY', or the option --service")
    data = fsencode(value)
    return fsencode(key), lambda verdict: data if verdict == PASSING else None


def instance_key(service: str, instance: dict[str, Any]) -> tuple[bytes, ValueOf]:
    if "port" not in instance:
        raise click.UsageError("--service requires --port")
    try:
        registration = Registration(**instance).validated()
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    key = service_prefix(service) + os.urandom(8).hex().encode()
    return key, lambda verdict: registration._replace(state=verdict[0], reason=verdict[1]).encode()


def url_probes(texts: tuple[str, ...], host: str | None, password_file: str | None) -> list[Probe]:
    try:
        urls = [parse_url(text) for text in texts]
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--check") from None
    http_urls = [url for url in urls if url.scheme in HTTP_PORTS]
    if host is not None and not (http_urls and HOST_NAME.fullmatch(host)):
        raise click.UsageError("--check-host takes a host name without a port, and requires an HTTP --check")
    password = None
    if password_file is not None:
        if not any(map(lacks_password, http_urls)):
            raise click.UsageError(
                "--check-password-file requires a --check of the form http://USER@HOST/PATH"
            )
        password = read_password(password_file, "--check-password-file", "write only the password into it")
    return [url_probe(url, host, password, is_named=len(urls) > 1) for url in urls]


def command_probes(commands: tuple[str, ...], tree: ProcessTree, stack: ExitStack) -> list[Probe]:
    if not all(map(str.strip, commands)):
        raise click.BadParameter("an empty command would always pass", param_hint="--check-command")
    return [stack.enter_context(closing(CommandProbe(command, tree))) for command in commands]


def make_checker(probes: list[Probe], interval_ms: int | None) -> Checker | None:
    if interval_ms is not None and not (probes and interval_ms in CHECK_INTERVALS_MS):
        raise click.UsageError("--check-interval takes 10ms to 24h, and requires --check or --check-command")
    return Checker(probes, (interval_ms or CHECK_INTERVAL_MS) / 1000) if probes else None


class Registrar:
    """Keeps a key in line with the checks and the signals. Only the main thread writes, so writes are in order."""

    def __init__(
        self, context: Context, key: EphemeralKey, value_of: ValueOf, checker: Checker | None
    ) -> None:
        self._context = context
        self._key = key
        self._value_of = value_of
        self._checker = checker
        self._reporter = RewriteReporter(context)
        self.changed = threading.Event()
        """Set by other threads when a check has finished or the command has exited."""
        self._verdict = checker.verdict if checker else PASSING
        self._was_offered = self._verdict == PASSING
        key.set(value_of(self._verdict))  # only this first write raises
        if checker is not None:
            context.output.notice("starting: waiting for the check to pass")

    def follow(self, child: subprocess.Popen[bytes], signals: SignalForwarder, drain_ms: int | None) -> int:
        """Maintain the key until the command exits, and return its exit code."""

        def wait() -> None:
            child.wait()
            self.changed.set()

        threading.Thread(target=wait, daemon=True).start()
        while child.returncode is None:
            if drain_ms is not None and stop_requests(signals) and self._verdict != DRAINING:
                self._drain(drain_ms, signals, lambda: child.returncode is not None)
                signals.release()
            self._step()
        return child.returncode

    def hold(self, signals: SignalForwarder, drain_ms: int | None) -> None:
        """Maintain the key until a signal arrives. Raises `TimedOut` when --timeout expires."""
        if self._checker is None:
            self._context.output.notice("registered the key; press Ctrl-C to remove it and exit")
        for _ in self._context.stream(lambda _: True):
            if signals.received:
                break
            self._step()
        if drain_ms is not None:
            self._drain(drain_ms, signals, lambda: False)

    def _drain(self, drain_ms: int, signals: SignalForwarder, has_exited: Callable[[], bool]) -> None:
        """Withdraw the registration, and wait until clients have noticed. A second signal ends the wait."""
        self._publish(DRAINING)
        until_s = time.monotonic() + drain_ms / 1000 * self._was_offered
        while time.monotonic() < until_s and stop_requests(signals) < 2 and not has_exited():
            self._step()

    def _step(self) -> None:
        self._publish(self._checker.verdict if self._checker and self._verdict != DRAINING else self._verdict)
        if self.changed.wait(POLL_INTERVAL_S):
            self.changed.clear()

    def _publish(self, verdict: Verdict) -> None:
        previous, self._verdict = self._verdict, verdict
        self._was_offered |= verdict == PASSING
        try:
            if self._key.set(self._value_of(verdict)):
                self._reporter.report(None)
        except PeernodeError as failure:
            self._reporter.report(failure)
        if verdict != previous:
            with suppress(OSError):  # the checks must continue if standard error is closed
                self._context.output.notice(": ".join(filter(None, verdict)))


def stop_requests(signals: SignalForwarder) -> int:
    return sum(signum in STOP_SIGNALS for signum in signals.received)


class RewriteReporter:
    """Prints once why the key cannot be written again, for example after a password has expired."""

    def __init__(self, context: Context) -> None:
        self._note, self._message = context.note, ""

    def report(self, failure: PeernodeError | None) -> None:
        if failure is not None and (failure.retryable or isinstance(failure, NoDaemon)):
            return
        previous, self._message = self._message, failure.message if failure else ""
        if previous == self._message:
            return
        with suppress(OSError):  # the retries must continue if standard error is closed
            if failure is None:
                self._note("registered the key again")
                return
            self._note(f"warning: the key is no longer registered: {failure.message}; retrying")
            if failure.hint:
                self._note(f"hint: {failure.hint}")
