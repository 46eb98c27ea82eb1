"""The format of secret files, and the forms in which people save them."""

from base64 import b64encode
from hashlib import sha256
from pathlib import Path
from textwrap import fill

import pytest

from peernode.protocol.identity.certificates import secret_of, verify_chain
from peernode.protocol.identity.cluster_secret import ClusterSecret
from peernode.protocol.identity.keys import NodeKey
from peernode.runtime.secret_file import SecretFileError, read_secret

CLUSTER_KEY = NodeKey.from_seed(b"c" * 32)
SECRET = ClusterSecret.create(CLUSTER_KEY, b"s" * 32)
TEXT = SECRET.text()
SAVED = {
    "plain": f"{TEXT}\n".encode(),
    "Notepad": f"{TEXT}\r\n".encode("utf-8-sig"),
    "template": f'# Ansible managed\n  "{TEXT}"\n\n'.encode(),
    "wrapped": fill(TEXT.upper(), 72).encode(),
}
WRONG = {
    "is empty": b"\n",
    "save it as UTF-8": f"{TEXT}\r\n".encode("utf-16"),
    "cut off": TEXT[:-10].encode(),
    "damaged": ClusterSecret(b"x" * 32, SECRET.chain).text().encode(),
    "base64": b64encode(TEXT.encode()),
    "a key": CLUSTER_KEY.to_pem(),
    "a ticket": b"pn1abc",
    "does not hold": bytes(range(256)),
}


def test_the_format_is_stable():
    """The text of a secret does not change, and the certificates that it issues prove membership."""
    assert sha256(TEXT.encode()).hexdigest()[:16] == "354c6f506d3f5d09"
    node = NodeKey.from_seed(b"n" * 32).node_id
    chain = SECRET.issue(node).chain
    assert verify_chain(chain, SECRET.cluster_id) == node
    assert list(map(secret_of, chain)) == [None, SECRET.id, None]


@pytest.mark.parametrize("form", SAVED)
def test_saved_forms_give_the_same_secret(tmp_path, form):
    """A byte order mark, comments, quotes and line breaks do not matter."""
    (path := tmp_path / "secret").write_bytes(SAVED[form])
    assert read_secret(path) == SECRET


@pytest.mark.parametrize("reason", WRONG)
def test_errors_name_the_cause(tmp_path, reason):
    """A file that holds something else is refused with a description of its content."""
    (path := tmp_path / "secret").write_bytes(WRONG[reason])
    with pytest.raises(SecretFileError, match=f"/secret .*{reason}"):
        read_secret(path)


def test_a_secret_in_place_of_its_path_is_not_printed():
    """The error would otherwise copy the secret to the log."""
    with pytest.raises(SecretFileError, match=r"^a secret was given in place of a file name$"):
        read_secret(Path(TEXT))
