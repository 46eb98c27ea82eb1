"""Issues certificates for the tests of TLS on the Redis and HTTP ports."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

NAMES = [x509.DNSName("localhost"), x509.DNSName("db.test"), x509.IPAddress(ip_address("127.0.0.1"))]


class Issued:
    """A key and its certificate. `days` is the start and end of its validity, relative to now."""

    def __init__(
        self,
        name: str,
        issuer: Issued | None,
        days: tuple[float, float] = (-1, 90),
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None = None,
    ) -> None:
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        signer = issuer or self
        start, end = (datetime.now(UTC) + timedelta(days=it) for it in days)
        certificate = (
            x509.CertificateBuilder(
                signer.name, self.name, self.key.public_key(), x509.random_serial_number(), start, end
            )
            .add_extension(x509.BasicConstraints(ca=name != "server", path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(NAMES), critical=False)
            .sign(signer.key, hashes.SHA256())
        )
        self.pem: bytes = certificate.public_bytes(Encoding.PEM)
        self.der: bytes = certificate.public_bytes(Encoding.DER)
        self.key_pem = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


ROOT = Issued("root", None)
INTERMEDIATE = Issued("intermediate", ROOT)
SERVER = Issued("server", INTERMEDIATE)
CHAIN = SERVER.pem + INTERMEDIATE.pem


def install(directory: Path, chain: bytes = CHAIN, key: bytes = SERVER.key_pem) -> tuple[Path, Path]:
    """Replace the certificate file and the key file in `directory`, each atomically, and return their paths."""
    for name, content in (("tls.crt", chain), ("tls.key", key)):
        (directory / "next").write_bytes(content)
        (directory / "next").replace(directory / name)
    return directory / "tls.crt", directory / "tls.key"


def client_context(version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> ssl.SSLContext:
    """Return a context that trusts only `ROOT`, and that treats an end without `close_notify` as an error."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ROOT.der)
    context.maximum_version = version
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    return context
