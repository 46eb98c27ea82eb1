"""Ed25519 signature verification, and rejection of weak public keys.

Small-order points and non-canonical encodings are rejected wherever a public key is accepted. With the identity
point as the key, for example, one signature is valid for many messages.

An idle node spends most of its CPU time on signatures, so they use libsodium, which takes half the time of OpenSSL.
"""

from functools import lru_cache

from nacl.bindings import crypto_sign_open
from nacl.exceptions import BadSignatureError

from ..limits import MEMBERS_MAX

KEY_BYTES = 32
SIGNATURE_BYTES = 64
FIELD_PRIME = 2**255 - 19
SIGN_BIT = 1 << 255
ORDER_8_Y = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
SMALL_ORDER_Y = frozenset((0, 1, FIELD_PRIME - 1, ORDER_8_Y, FIELD_PRIME - ORDER_8_Y))
"""The y coordinates of the eight points whose order divides 8."""


@lru_cache(MEMBERS_MAX)
def is_strong(public: bytes) -> bool:
    """Return whether an Ed25519 public key is canonically encoded and not a point of small order."""
    if len(public) != KEY_BYTES:
        return False
    y = int.from_bytes(public, "little") & ~SIGN_BIT
    return y < FIELD_PRIME and y not in SMALL_ORDER_Y


def verify(node_id: bytes, signature: bytes, message: bytes) -> bool:
    """Return whether the key `node_id` has signed `message`. Always false for a weak key."""
    if len(signature) != SIGNATURE_BYTES or not is_strong(node_id):
        return False
    try:
        crypto_sign_open(signature + message, node_id)
    except BadSignatureError:
        return False
    return True
