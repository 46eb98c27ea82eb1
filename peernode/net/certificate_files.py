"""Turns the files of `--tls-cert` and `--tls-key` into a TLS context, or explains why they cannot be used.

PEM is parsed leniently (RFC 7468, section 2), because editors, templates and secret stores change its encoding and
line breaks. OpenSSL gets a normalized copy, so a file that is replaced meanwhile cannot affect the result.
"""

import os
import re
import ssl
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from tempfile import TemporaryFile

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ..limits import TLS_FILE_BYTES_MAX
from ..text.file_names import shown_name
from ..text.pasted_input import NotUtf8Error, as_utf8

PEM_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----([^-]*)-----END \1-----")
PEM_SPACING = re.compile(rb"\s|\\[rn]|\xc2\xa0")
"""Whitespace, escaped line breaks as in JSON, and no-break spaces."""
ENCRYPTED_KEY = re.compile(rb"BEGIN ENCRYPTED|Proc-Type: *4, *ENCRYPTED")
KEY_LABELS = (b"PRIVATE KEY", b"RSA PRIVATE KEY", b"EC PRIVATE KEY")
MISMATCH_REASONS = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
EXTENSION_ERRORS = (
    ValueError,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.UnsupportedGeneralNameType,
)


class CertificateFileError(Exception):
    """A certificate and its key cannot be used. The message never quotes their content."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


@dataclass(frozen=True, slots=True, repr=False)
class LoadedCertificate:
    """A TLS server context, with the content of the two files from which it was made."""

    content: tuple[bytes, bytes]
    context: ssl.SSLContext
    chain: list[x509.Certificate]
    """The server's certificate, followed by those of its issuers."""
    names: frozenset[str]
    """The DNS names of the server's certificate, in lower case."""


def load_certificate(
    cert_file: Path, key_file: Path, previous: LoadedCertificate | None = None
) -> LoadedCertificate:
    """Load a certificate and its key, or return `previous` if they are unchanged. Raises `CertificateFileError`."""
    content = read_file("--tls-cert", cert_file), read_file("--tls-key", key_file)
    if previous is not None and previous.content == content:
        return previous
    chain, key = parse_chain(cert_file, content[0]), parse_key(key_file, content[1])
    try:
        context = server_context(
            b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain), key
        )
        try_handshake(context)
    except ssl.SSLError as error:
        if error.reason in MISMATCH_REASONS:
            raise CertificateFileError(
                f"--tls-key {key_file} does not match the certificate in --tls-cert {cert_file}",
                "use the key for which the certificate was issued; after a renewal, replace both files",
            ) from None
        raise CertificateFileError(
            f"OpenSSL cannot use --tls-cert {cert_file} with --tls-key {key_file}: {describe_tls_error(error)}",
            "use an undamaged ECDSA P-256 key or RSA key of at least 2048 bits, and certificates signed with SHA-256",
        ) from None
    except OSError as error:
        raise CertificateFileError(
            f"cannot pass --tls-cert {cert_file} to OpenSSL: {error.strerror}",
            "check the daemon's limit of open files, and that /dev/fd exists",
        ) from None
    return LoadedCertificate(content, context, chain, dns_names(chain[0]))


def read_file(option: str, path: Path) -> bytes:
    """Read a small regular file as UTF-8. A named pipe is refused without waiting for its writer."""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            status = os.fstat(file.fileno())
            if stat.S_ISREG(status.st_mode) and status.st_size <= TLS_FILE_BYTES_MAX:
                return as_utf8(file.read(TLS_FILE_BYTES_MAX))
    except NotUtf8Error as error:
        raise CertificateFileError(f"{option} {path} is {error}", "") from None
    except OSError as error:
        shown = shown_name(path)
        raise CertificateFileError(
            f"cannot read {option} {shown}: {error.strerror}",
            "specify a PEM file that the daemon's user can read",
        ) from None
    raise CertificateFileError(
        f"{option} {path} is not a regular file of at most {TLS_FILE_BYTES_MAX} bytes",
        "specify a PEM file, which the daemon can read again to notice a renewal",
    )


def parse_chain(path: Path, content: bytes) -> list[x509.Certificate]:
    """Return the certificates in a file, with the server's own first (RFC 8446, section 4.4.2)."""
    blocks = pem_blocks("--tls-cert", path, content, (b"CERTIFICATE",))
    if not blocks:
        raise CertificateFileError(
            f"--tls-cert {path} contains no certificate in PEM format",
            "specify the file with BEGIN CERTIFICATE; convert other formats with `openssl x509` or `openssl pkcs12`",
        )
    try:
        chain = [x509.load_pem_x509_certificate(block) for block in dict.fromkeys(blocks)]
        issued = {
            certificate.issuer: certificate.subject
            for certificate in chain
            if certificate.issuer != certificate.subject
        }
    except ValueError, x509.InvalidVersion:
        raise damaged("--tls-cert", path) from None

    def height(certificate: x509.Certificate) -> int:
        name, steps = certificate.subject, 0
        while name in issued and steps < len(blocks):  # authorities may have signed each other
            name, steps = issued[name], steps + 1
        return steps

    return sorted(chain, key=height) if height(chain[0]) else chain


def parse_key(path: Path, content: bytes) -> bytes:
    """Return the first private key in a file, as normalized PEM."""
    if ENCRYPTED_KEY.search(content):
        raise CertificateFileError(
            f"--tls-key {path} is encrypted, and the daemon cannot ask for its passphrase",
            f"decrypt it: openssl pkey -in {quote(str(path))} -out decrypted.key",
        )
    if not (blocks := pem_blocks("--tls-key", path, content, KEY_LABELS)):
        raise CertificateFileError(
            f"--tls-key {path} contains no private key in PEM format",
            "specify the file with BEGIN PRIVATE KEY; convert other formats with `openssl pkey` or `openssl pkcs12`",
        )
    return blocks[0]


def pem_blocks(option: str, path: Path, content: bytes, labels: tuple[bytes, ...]) -> list[bytes]:
    """Return the normalized PEM blocks that have one of `labels`. A file that ends inside a block is refused."""
    blocks = []
    for label, body in PEM_BLOCK.findall(content):
        if label in labels:
            lines = b"\n".join(re.findall(rb".{1,64}", PEM_SPACING.sub(b"", body)))
            blocks.append(b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (label, lines, label))
    if len(blocks) != sum(content.count(b"BEGIN %b-" % label) for label in labels):
        raise damaged(option, path)
    return blocks


def damaged(option: str, path: Path) -> CertificateFileError:
    return CertificateFileError(
        f"{option} {path} is incomplete or damaged", "copy the file again, including its BEGIN and END lines"
    )


def server_context(chain: bytes, key: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # so a write never has to wait for a read
    with anonymous_file(chain) as chain_path, anonymous_file(key) as key_path:
        context.load_cert_chain(chain_path, key_path, password=b"")  # without a password, OpenSSL may prompt
    return context


@contextmanager
def anonymous_file(content: bytes) -> Iterator[str]:
    """Yield a path to `content`, because `ssl` loads keys only from files. On Linux, nothing is written to a disk."""
    with os.fdopen(os.memfd_create("tls"), "w+b") if hasattr(os, "memfd_create") else TemporaryFile() as file:
        file.write(content)
        file.flush()
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"


def try_handshake(context: ssl.SSLContext) -> None:
    """Raise `ssl.SSLError` unless a handshake in memory succeeds. OpenSSL also loads keys that TLS cannot use."""
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.check_hostname, client_context.verify_mode = False, ssl.CERT_NONE
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = context.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def dns_names(certificate: x509.Certificate) -> frozenset[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except EXTENSION_ERRORS:
        return frozenset()
    return frozenset(name.lower() for name in names.get_values_for_type(x509.DNSName))


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for an error, such as "unsupported protocol"."""
    return (error.reason or "invalid data").lower().replace("_", " ")
