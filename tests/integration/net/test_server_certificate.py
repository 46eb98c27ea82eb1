"""Loading and reloading the files of `--tls-cert` and `--tls-key`."""

import json
import os
import time
from io import StringIO

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)

from peernode.limits import TLS_FILE_BYTES_MAX
from peernode.log import Log
from peernode.net.certificate_files import CertificateFileError, load_certificate
from peernode.net.server_certificate import ServerCertificate

from .certificates import CHAIN, INTERMEDIATE, ROOT, SERVER, Issued, install

KEY = SERVER.key_pem
WEAK = Issued("server", ROOT, key=rsa.generate_private_key(65537, 1024))
UNSUPPORTED = Issued("server", ROOT, key=ec.generate_private_key(ec.SECP256K1()))
TRADITIONAL, PASSPHRASE = PrivateFormat.TraditionalOpenSSL, BestAvailableEncryption(b"secret")
SAVED_AS = {
    "bom and crlf": lambda pem: b"\xef\xbb\xbf" + pem.replace(b"\n", b"\r\n"),
    "indented": lambda pem: b"  " + pem.replace(b"\n", b" \n\n  "),
    "one line": lambda pem: pem.replace(b"\n", b""),
    "json string": lambda pem: json.dumps(pem.decode()).encode(),
    "with comments": lambda pem: pem.replace(b"-----BEGIN", b"Bag Attributes: caf\xe9\n-----BEGIN"),
    "combined": lambda _: SERVER.key.private_bytes(Encoding.PEM, TRADITIONAL, NoEncryption()) + CHAIN,
    "reversed": lambda _: INTERMEDIATE.pem + SERVER.pem + KEY,
    "repeated": lambda pem: SERVER.pem + pem,
}
UNUSABLE = {
    "empty": (b"", KEY, "contains no certificate"),
    "utf-16": (CHAIN.decode().encode("utf-16"), KEY, "save it as UTF-8"),
    "exchanged": (KEY, CHAIN, "contains no certificate"),
    "der": (SERVER.der, KEY, "openssl x509"),
    "no key": (CHAIN, CHAIN, "contains no private key"),
    "half-written chain": (CHAIN[:-100], KEY, "incomplete"),
    "half-written key": (CHAIN, KEY[:-50], "incomplete"),
    "damaged chain": (CHAIN[:40] + CHAIN[48:], KEY, "damaged"),
    "damaged key": (CHAIN, KEY[:40] + KEY[48:], "damaged"),
    "issuer's key": (CHAIN, INTERMEDIATE.key_pem, "does not match"),
    "other key type": (CHAIN, WEAK.key_pem, "does not match"),
    "encrypted": (
        CHAIN,
        SERVER.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, PASSPHRASE),
        "decrypt it",
    ),
    "legacy encryption": (
        CHAIN,
        SERVER.key.private_bytes(Encoding.PEM, TRADITIONAL, PASSPHRASE),
        "decrypt it",
    ),
    "unsupported curve": (UNSUPPORTED.pem, UNSUPPORTED.key_pem, "P-256"),
    "huge": (CHAIN.ljust(TLS_FILE_BYTES_MAX + 1), KEY, "at most"),
}


def open_certificate(files, now_s=time.time):
    return ServerCertificate(*files, Log("info", lambda: 0, StringIO()), lambda: int(now_s() * 1000))


def problems(certificate):
    return "\n".join(text for text, _ in certificate.problems())


@pytest.mark.parametrize("form", SAVED_AS)
def test_pem_is_read_as_people_save_it(tmp_path, form):
    """The encoding, line breaks and order of the files do not affect the chain."""
    loaded = load_certificate(*install(tmp_path, SAVED_AS[form](CHAIN), SAVED_AS[form](KEY)))

    assert [it.subject for it in loaded.chain] == [SERVER.name, INTERMEDIATE.name]


@pytest.mark.parametrize("case", UNUSABLE)
def test_unusable_files_are_explained(tmp_path, case):
    """The error names the option, and gives the cause or the remedy."""
    chain, key, expected = UNUSABLE[case]
    with pytest.raises(CertificateFileError, match="--tls-") as caught:
        load_certificate(*install(tmp_path, chain, key))

    assert expected in f"{caught.value} {caught.value.hint}"


def test_only_regular_files_are_read(tmp_path):
    """A pipe without a writer does not block, and a key that is given instead of its path is not quoted."""
    cert_file, _ = install(tmp_path)
    os.mkfifo(tmp_path / "pipe")
    for name in ("pipe", "missing", ".", KEY.decode()):
        with pytest.raises(CertificateFileError, match="--tls-key") as caught:
            load_certificate(cert_file, tmp_path / name)
        assert "BEGIN" not in str(caught.value)


@pytest.mark.trio
async def test_half_replaced_pair_keeps_the_previous_certificate(tmp_path):
    """A mismatch is reported only if it lasts, is logged once, and ends when the key follows."""
    certificate, renewed = open_certificate(install(tmp_path)), Issued("server", ROOT)
    first = certificate.current
    install(tmp_path, renewed.pem)
    await certificate.reload()
    assert not problems(certificate)
    for _ in range(2):
        await certificate.reload()
        assert "does not match" in problems(certificate)
    assert certificate.current is first

    install(tmp_path, renewed.pem, renewed.key_pem)
    for _ in range(2):
        await certificate.reload()

    assert not problems(certificate)
    assert [it.event for it in certificate.log.recent] == ["tls.certificate_problem", "tls.reloaded"]


@pytest.mark.trio
async def test_future_certificate_is_used_once_it_is_valid(tmp_path):
    """A certificate that clients would refuse does not replace a valid one."""
    now_s = time.time()
    certificate, future = open_certificate(install(tmp_path), lambda: now_s), Issued("server", ROOT, (1, 90))
    first = certificate.current
    install(tmp_path, future.pem, future.key_pem)
    await certificate.reload()
    assert certificate.current is first

    now_s += 2 * 24 * 3600
    await certificate.reload()

    assert certificate.current is not first


@pytest.mark.parametrize(
    ("days", "issuer_days", "expected"),
    [(15, 15, ""), (13, 90, "expires"), (-1, 90, "expired"), (90, 13, "issuer's")],
)
def test_expiry_is_reported_two_weeks_ahead(tmp_path, days, issuer_days, expected):
    """Every certificate in the chain counts."""
    issuer = Issued("intermediate", ROOT, (-90, issuer_days))
    server = Issued("server", issuer, (-90, days))

    found = problems(open_certificate(install(tmp_path, server.pem + issuer.pem, server.key_pem)))

    assert expected in found if expected else not found


@pytest.mark.long
@pytest.mark.parametrize("lifetime_days", [1 / 24, 1, 6, 45])
@pytest.mark.parametrize("is_issuer", [False, True])
def test_short_lived_certificate_is_judged_by_the_share_that_is_left(tmp_path, lifetime_days, is_issuer):
    """It is reported only after its renewal is overdue, which is usually due when a third is left."""
    short, long = (0, lifetime_days), (-1, 900)
    issuer = Issued("intermediate", ROOT, short if is_issuer else long)
    server = Issued("server", issuer, long if is_issuer else short)
    files = install(tmp_path, server.pem + issuer.pem, server.key_pem)

    def problems_at(share):
        return problems(open_certificate(files, lambda: time.time() + share * lifetime_days * 86400))

    assert problems_at(0) == problems_at(0.75) == ""
    assert "expires at" in problems_at(0.85)
