"""Runs two Syncthing devices that share one directory over the loopback interface, for comparison with `files`.

The keys and the configuration are written before the first start, so Syncthing never runs with its defaults, which
contact public servers. Settings that affect speed keep their defaults, except that it does not lower its priority.
"""

import base64
import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from shutil import which
from xml.sax.saxutils import quoteattr

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.bench.servers import free_ports
from tests.waiting import wait_until

PROGRAM = which("syncthing")
CONFIG = Path(__file__).with_suffix(".xml").read_text()


class Device:
    """One Syncthing process, with its home directory and its copy of the directory."""

    def __init__(self, home: Path, port: int, api_port: int) -> None:
        self.home, self.directory = home, home / "shared"
        self.port, self.api_port, self.api_key = port, api_port, secrets.token_hex()
        (self.directory / ".stfolder").mkdir(parents=True)
        self.id = write_identity(home)

    def start(self, peer: Device) -> None:
        config = CONFIG.format(own=self, peer=peer, path=quoteattr(str(self.directory)))
        (self.home / "config.xml").write_text(config)
        flags = ["--no-browser", "--no-restart", "--no-upgrade", "--no-default-folder"]
        with (self.home / "log").open("w") as log:
            self.process = subprocess.Popen(
                [PROGRAM, "serve", f"--home={self.home}", *flags],
                env={"HOME": str(self.home), "STMONITORED": "yes"},  # one process, without its monitor
                stdout=log,
                stderr=log,
            )

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def version(self) -> str:
        return self._call("GET", "system/version")["version"]

    def scan(self) -> None:
        """Scan the directory now. Syncthing's own watcher would first wait for 10 s."""
        self._call("POST", "db/scan?folder=bench")

    def is_idle(self) -> bool:
        assert self.process.poll() is None, (self.home / "log").read_text()
        try:
            return self._call("GET", "db/status?folder=bench")["state"] == "idle"
        except ConnectionRefusedError:
            return False

    def _call(self, method: str, route: str) -> dict:
        with closing(HTTPConnection("127.0.0.1", self.api_port)) as connection:
            connection.request(method, f"/rest/{route}", headers={"X-API-Key": self.api_key})
            response = connection.getresponse()
            body = response.read()
        assert response.status == 200, body
        return json.loads(body or "{}")


@contextmanager
def two_devices(directory: Path) -> Iterator[tuple[Device, Device]]:
    """Start a sender and a receiver, and stop them after the block."""
    ports = free_ports(4)
    sender, receiver = Device(directory / "sender", *ports[:2]), Device(directory / "receiver", *ports[2:])
    with ExitStack() as running:
        for device, peer in ((sender, receiver), (receiver, sender)):
            device.start(peer)
            running.callback(device.stop)
            wait_until(device.is_idle, what="Syncthing to start")
        yield sender, receiver


def write_identity(home: Path) -> str:
    """Write a key and a self-signed certificate, and return the device id, which is the certificate's hash."""
    key, now = ec.generate_private_key(ec.SECP384R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=syncthing")
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("syncthing")]), critical=False)
        .sign(key, SHA256())
    )
    (home / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (home / "cert.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    return base64.b32encode(certificate.fingerprint(SHA256())).decode().rstrip("=")
