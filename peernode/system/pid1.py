"""A minimal init for when peernode is PID 1 of a container.

PID 1 receives only the signals that it handles, and inherits all orphaned processes (pid_namespaces(7)). It
therefore only forwards signals and reaps children, and the actual command runs as its child.
"""

import os
import signal

FORWARDED_SIGNALS = {
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
}
SI_KERNEL = 0x80
"""The `si_code` of a signal from the terminal, which the child has already received directly."""


def fork_under_init() -> None:
    """Fork, and return only in the child. The parent acts as init, and exits with the child's exit code."""
    awaited = {*FORWARDED_SIGNALS, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # ignoring SIGCHLD would discard exit codes
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if (child := os.fork()) == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        return
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo in FORWARDED_SIGNALS and (
            received.si_code != SI_KERNEL or received.si_signo == signal.SIGHUP
        ):
            os.kill(child, received.si_signo)
        while (reaped := os.waitpid(-1, os.WNOHANG))[0]:
            if reaped[0] == child:
                code = os.waitstatus_to_exitcode(reaped[1])
                os._exit(128 - code if code < 0 else code)
