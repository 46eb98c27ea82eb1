"""Installs renewed certificates: saves them in the data directory, and uses them for new connections."""

import trio

from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.membership.admission.cert_renewal import InstallCertificates

from ..log import Log
from ..net.tls import TlsContexts
from .data_dir import DataDir


async def install_certificates(
    effect: InstallCertificates, data_dir: DataDir, keys: Ed25519Keys, contexts: TlsContexts, log: Log
) -> bool:
    """Save renewed certificates and use them for new connections. On failure, keep using the current ones.

    Returns whether the certificates were installed.
    """
    try:
        await trio.to_thread.run_sync(data_dir.save_certificates, effect.chains)
    except OSError as error:  # a full disk
        log.warning("node.not_certified", why=str(error))
        return False
    keys.adopt(effect.chains)
    contexts.reload()
    log.event("node.certified", inviters=str(len(effect.chains.chain) - 2))
    return True
