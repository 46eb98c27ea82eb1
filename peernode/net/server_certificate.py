"""The certificate of the Redis and HTTP ports, which is reloaded when its files change.

The files are polled and compared by content, because orchestrators renew them by swapping a symbolic link, which
changes no timestamp of the old files.
"""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import trio
from cryptography import x509

from ..limits import TLS_EXPIRY_WARNING_FRACTION, TLS_EXPIRY_WARNING_S, TLS_RELOAD_S
from ..log import Log
from .certificate_files import CertificateFileError, LoadedCertificate, load_certificate

RENEW_HINT = (
    "replace the files with a renewed certificate and its key; the daemon loads them without a restart"
)


class ServerCertificate:
    """Holds the last usable certificate and key. The constructor raises `CertificateFileError`.

    An expired certificate does not prevent a start, because the cluster may need this node's data and votes.
    """

    def __init__(self, cert_file: Path, key_file: Path, log: Log, time_ms: Callable[[], int]) -> None:
        self._cert_file = cert_file
        self._key_file = key_file
        self.log = log
        self.time_ms = time_ms
        """Returns the time against which the certificate's validity is checked: cluster time once the node runs."""
        self.current = load_certificate(cert_file, key_file)
        """The certificate for new connections."""
        self._has_just_failed = False
        self._failure: tuple[str, str] | None = None
        self._logged: list[tuple[str, str]] = []

    async def reload_periodically(self) -> None:
        while True:
            await self.reload()
            await trio.sleep(TLS_RELOAD_S)

    async def reload(self) -> None:
        """Switch to the files' content if it is new and usable, and log new problems.

        A single failure is not a problem yet, because a renewal replaces one file after the other.
        """
        try:
            self._switch_to(
                await trio.to_thread.run_sync(  # a network file system may block
                    load_certificate, self._cert_file, self._key_file, self.current, abandon_on_cancel=True
                )
            )
        except CertificateFileError as error:
            if self._has_just_failed:
                self._failure = f"the previous certificate of --tls-cert is still in use: {error}", error.hint
            self._has_just_failed = True
        else:
            self._has_just_failed, self._failure = False, None
        logged, self._logged = self._logged, list(self.problems())
        for why, hint in self._logged:
            if (why, hint) not in logged:
                self.log.warning("tls.certificate_problem", why=why, hint=hint)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the description and remedy of a failed reload, and of the first certificate that needs renewal."""
        if self._failure is not None:
            yield self._failure
        for certificate in self.current.chain:
            if state := self._validity_problem(certificate, renewal_margin_s(certificate)):
                which = (
                    "the certificate" if certificate is self.current.chain[0] else "an issuer's certificate"
                )
                yield f"{which} of --tls-cert {self._cert_file} {state}", RENEW_HINT
                return

    def _switch_to(self, loaded: LoadedCertificate) -> None:
        if loaded is self.current:
            return
        if (state := self._validity_problem(loaded.chain[0])) and not self._validity_problem(
            self.current.chain[0]
        ):
            raise CertificateFileError(
                f"the certificate in {self._cert_file} {state}",
                "install a certificate that is valid now, or correct this machine's clock",
            )
        self.current = loaded
        self.log.event("tls.reloaded", expires=format_time(loaded.chain[0].not_valid_after_utc))

    def _validity_problem(self, certificate: x509.Certificate, margin_s: float = 0) -> str:
        """Return why a certificate is not valid from now until `margin_s` later, or an empty string."""
        now = datetime.fromtimestamp(self.time_ms() / 1000, UTC)
        start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        if now < start:
            return f"is not valid before {format_time(start)}"
        if now + timedelta(seconds=margin_s) > end:
            return f"{'expired' if now > end else 'expires'} at {format_time(end)}"
        return ""


def renewal_margin_s(certificate: x509.Certificate) -> float:
    """Return how long before its expiry a certificate should have been renewed."""
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return min(TLS_EXPIRY_WARNING_S, TLS_EXPIRY_WARNING_FRACTION * lifetime.total_seconds())


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"
