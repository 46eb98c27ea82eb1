"""A node's data directory: its keys, certificates and database, and the lock that guards them.

    node.key        the node's private key, which is its identity (PEM, mode 0600)
    cluster.key     only on the node that created the cluster; keep a copy elsewhere (0600)
    chain.pem       the node's certificate chain, from its own to the root
    issuing.pem     the chain of its issuing certificate, which lets it invite nodes
    store.sqlite    all other state, with the latest commits in store.sqlite.journal-0 and -1
    seeds           the members' addresses when the node joined
    others          the members' last known addresses
    from-secret     present if the node issued its own certificates from a cluster secret
    leaf            only on a leaf: the tickets that it has used, the current one last
    uplink/         only on a leaf: its key and certificate for the last ticket, and revocations
    losses          incidents of data loss, until an operator acknowledges them
    own-bridges     the `files`, `sql` and `reply` commands that this node expects to be running
    directories     the keyspaces for which `files` has run on this node
    lost-commits    the files in which failover writers have saved commits, until an operator acknowledges them
    told-addresses  the addresses that this node has given to its leaves, with their times
    leases          since when each held lock is known (features/locks/lease_file.py)
    address         the port that the daemon last listened on
    lock            locked while a daemon uses the directory
    commits.N       an empty file whose name counts the database's commits

Files are replaced atomically: written under a temporary name, synced and renamed. Keys that other users can read
are rejected. `chain.pem` is written last, so a directory that has it belongs to a member.
"""

import fcntl
import os
import shutil
import stat
import struct
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from shlex import quote

from peernode.protocol.identity.certificates import Chain, from_pem, to_pem
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.recovery.first_sync import FIRST_SYNC_META_KEY, FirstSyncCause
from peernode.protocol.types import CertificateChains, NodeId

from ..store.journal.files import JOURNAL_SUFFIXES
from ..store.rollback_detection import counter_files
from ..store.schema import NO_SPACE_ERRNOS, open_reader
from ..store.wal import StorageFull
from ..store.writer import StoreWriter
from ..system.atomic_files import replace_file, sync_directory

JOINING_FILE = "joining"
INODE_GENERATION = 0x80007601 | struct.calcsize("l") << 16
"""The number of the ioctl FS_IOC_GETVERSION of Linux, which contains the size of a `long`."""


class DataDirError(Exception):
    """The data directory cannot be used. The message gives the reason and the remedy."""


class DataDir:
    """A node's data directory, created if necessary and locked until `close`. Raises `DataDirError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.had_group_access = (
            path.stat().st_uid == os.getuid() and self.key_file.exists() and _revoke_group_access(path)
        )
        """Whether the directory's Unix group had access to it, which was revoked on opening."""
        is_foreign = not os.path.lexists(self.key_file) and any(path.glob("*"))  # such as /srv
        _check_private(path, "directory", "a new subdirectory of" if is_foreign else "chmod 700")
        self._lock = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._lock)
            text = f"another daemon runs on {path}; to start a second one give it another --name"
            raise DataDirError(text) from None
        shutil.rmtree(self.database_copy.parent, ignore_errors=True)  # left by a crash during a backup

    @property
    def is_member(self) -> bool:
        """Whether this data directory belongs to a node that has joined or created a cluster.

        This stays true if the certificates are lost, so that the node does not create a new cluster from its old
        data.
        """
        return self.chain_file.exists() or (self.database.exists() and not self.cluster_key_file.exists())

    @property
    def has_lost_store(self) -> bool:
        """Whether a member has run in this directory before, but its database is now missing or empty."""
        has_database = self.database.exists() and self.database.stat().st_size > 0
        return self.is_member and self.last_port() is not None and not has_database

    @property
    def database(self) -> Path:
        return self.path / "store.sqlite"

    @property
    def database_copy(self) -> Path:
        """The path of the database copy that `backup --identity` makes. Its directory holds nothing else."""
        return self.path / "store.sqlite-copy" / self.database.name

    @property
    def chain_file(self) -> Path:
        return self.path / "chain.pem"

    @property
    def key_file(self) -> Path:
        return self.path / "node.key"

    @property
    def cluster_key_file(self) -> Path:
        return self.path / "cluster.key"

    def node_key(self, seed: bytes) -> NodeKey:
        """Load the node's private key. In a new data directory, derive it from `seed` and save it."""
        return self._load_or_create_key(self.key_file, seed)

    def make_cluster_key(self, seed: bytes) -> NodeKey:
        return self._load_or_create_key(self.cluster_key_file, seed)

    def chains(self) -> CertificateChains:
        """Load the member's certificate chains. Raises `DataDirError` if they are missing or corrupt.

        A leaf has no issuing chain. That also keeps versions without leaves from starting on its directory.
        """
        chain = _read_required(self.chain_file, read_chain)
        return CertificateChains(
            chain, () if self.is_leaf else _read_required(self.path / "issuing.pem", read_chain)
        )

    @property
    def is_leaf(self) -> bool:
        return (self.path / "leaf").exists()

    def leaf_tickets(self) -> dict[str, tuple[str, ...]]:
        """Map the id of each ticket that this leaf has used to its addresses. The current one is last."""
        fields = (line.split(",") for line in self._read_addresses("leaf") or ())
        return {name: tuple(addresses) for name, *addresses in fields}

    def save_leaf_ticket(self, name: str, addresses: tuple[str, ...]) -> None:
        self._write("leaf", encode_lines((*self.leaf_tickets(), ",".join((name, *addresses)))))

    def save_leaf_chain(self, chain: Chain) -> None:
        self._write("chain.pem", to_pem(chain))

    def uplink_directory(self, ticket: str) -> Path:
        return self.path / "uplink" / ticket

    def check(self, node: NodeId) -> None:
        """Verify the permissions, key and certificates that the next start of `node` needs.

        Raises `DataDirError` or `OSError` if that start would fail.
        """
        _check_private(self.path, "directory", "chmod -R go=")
        if _read_required(self.key_file, read_key).node_id != node:
            raise DataDirError(
                f"{self.key_file} is the key of another node; restore this node's own key file"
            )
        self.chains()

    def save_membership(self, chains: CertificateChains, members: tuple[str, ...] = ()) -> None:
        """Save the node's certificates and the members' addresses, which makes this a member's directory."""
        self._write("seeds", encode_lines(members))
        self.save_certificates(chains)
        self.save_pending_join(())

    def save_pending_join(self, addresses: tuple[str, ...]) -> None:
        """Save the addresses at which this node is trying to join a cluster.

        An empty tuple clears them, once the join has succeeded or was refused.
        """
        if not addresses:
            (self.path / JOINING_FILE).unlink(missing_ok=True)
        elif addresses != self.pending_join:
            self._write(JOINING_FILE, encode_lines(addresses))

    @property
    def pending_join(self) -> tuple[str, ...]:
        """The addresses of a join that an earlier start of the daemon did not complete, or an empty tuple."""
        return self._read_addresses(JOINING_FILE) or ()

    def save_certificates(self, chains: CertificateChains) -> None:
        """Replace both certificate files. A crash may leave one old and one new file, which are compatible."""
        self._write("issuing.pem", to_pem(chains.issuing))
        self._write("chain.pem", to_pem(chains.chain))

    def peers_and_keys_exist(self) -> tuple[bool, bool]:
        """Return (whether this node's cluster has or may have had other members, whether it stores keys)."""
        if self.has_lost_store:
            return self.known_peers() != (), False
        with closing(self._open_replayed()), closing(open_reader(self.database)) as store:
            members, has_lost_state, keys = store.execute(
                "SELECT EXISTS (SELECT 1 FROM record WHERE kind = 'member'),"
                " EXISTS (SELECT 1 FROM mark WHERE name = ? AND value = ?),"
                # System keys that start with a zero byte, such as tickets, are not the user's data.
                " EXISTS (SELECT 1 FROM entry WHERE keyspace != 0 OR key >= x'01')",
                (FIRST_SYNC_META_KEY, FirstSyncCause.STATE_LOST.value),
            ).fetchone()
        return bool(members or has_lost_state or self.known_peers()), bool(keys)

    def is_unformed_and_empty(self) -> bool:
        """Return whether this node was started from a secret, has never become ready, and stores no entry."""
        if not self.is_from_secret or self.known_peers() is not None or self.cluster_key_file.exists():
            return False
        if not self.database.exists():
            return True
        with closing(self._open_replayed()), closing(open_reader(self.database)) as store:
            (is_used,) = store.execute(
                "SELECT EXISTS (SELECT 1 FROM mark WHERE name = ? AND value != ?)"
                " OR EXISTS (SELECT 1 FROM entry)",
                (FIRST_SYNC_META_KEY, FirstSyncCause.FORMING.value),
            ).fetchone()
        return not is_used

    def forget_cluster(self) -> None:
        """Delete the certificates and the database. The node keeps its private key, and therefore its id."""
        (self.path / "address").unlink(missing_ok=True)  # first, or the database would count as lost
        for file in (*self.path.glob(f"{self.database.name}*"), *counter_files(self.path).values()):
            file.unlink()
        for name in ("chain.pem", "issuing.pem", "cluster.key", "seeds", "others", "losses", "from-secret"):
            (self.path / name).unlink(missing_ok=True)

    def seeds(self) -> tuple[str, ...]:
        """Return the members' addresses that were saved when this node joined."""
        return self._read_addresses("seeds") or ()

    def known_peers(self) -> tuple[str, ...] | None:
        """Return the last saved addresses of the other members, or None if they were never saved."""
        return self._read_addresses("others")

    @property
    def has_peers(self) -> bool:
        """Whether the saved addresses show that the cluster has other members."""
        peers = self.known_peers()
        return bool(self.seeds() if peers is None else peers)

    def save_known_peers(self, addresses: tuple[str, ...]) -> None:
        self._write("others", encode_lines(addresses))

    def losses(self) -> tuple[str, ...]:
        """Return the saved incidents of data loss, one line each."""
        try:
            return tuple((self.path / "losses").read_text(errors="replace").splitlines())
        except FileNotFoundError:
            return ()

    def loss_kinds(self) -> bytes:
        """Return the content of `losses.json`, which has the kind of each loss. Raises `OSError` if it is absent."""
        return (self.path / "losses.json").read_bytes()

    def save_losses(self, incidents: tuple[str, ...], kinds: bytes) -> None:
        if incidents:
            self._write("losses", encode_lines(incidents))
            self._write("losses.json", kinds)
        else:
            (self.path / "losses").unlink(missing_ok=True)
            (self.path / "losses.json").unlink(missing_ok=True)

    def known_bridges(self) -> bytes:
        """Return what the dashboard remembers of bridges. Raises `OSError`."""
        return (self.path / "bridges").read_bytes()

    def save_known_bridges(self, content: bytes) -> None:
        self._write("bridges", content)

    def expected_bridges(self) -> bytes:
        """Return the stored list of the `files`, `sql` and `reply` commands expected on this node.

        Raises `OSError`.
        """
        return (self.path / "own-bridges").read_bytes()

    def save_expected_bridges(self, content: bytes) -> None:
        self._write("own-bridges", content)

    def directories(self) -> bytes:
        """Return the stored list of the keyspaces for which `files` has run. Raises `OSError`."""
        return (self.path / "directories").read_bytes()

    def save_directories(self, content: bytes) -> None:
        self._write("directories", content)

    def lost_commits(self) -> bytes:
        """Return the stored list of the files in which failover writers have saved commits. Raises `OSError`."""
        return (self.path / "lost-commits").read_bytes()

    def save_lost_commits(self, content: bytes) -> None:
        self._write("lost-commits", content)

    def told_addresses(self) -> bytes:
        """Return what the node remembers of the addresses that it has given to leaves. Raises `OSError`."""
        return (self.path / "told-addresses").read_bytes()

    def save_told_addresses(self, content: bytes) -> None:
        self._write("told-addresses", content)

    def problem_durations(self, group: str) -> bytes:
        """Return the stored record of how long each node in `group` has had problems.

        `group` is "leaves" or "members". Raises `OSError`.
        """
        return (self.path / f"problems-of-{group}").read_bytes()

    def save_problem_durations(self, group: str, content: bytes) -> None:
        self._write(f"problems-of-{group}", content)

    def location_id(self) -> bytes:
        """Return an identifier that distinguishes this data directory from any copy of it.

        It consists of the inodes of `lock` and `commits.N`, which survive restarts and renames. Restoring a backup
        into the directory may leave both files untouched, but then adds a second `commits.N` (see
        store/rollback_detection.py).
        """
        files = [os.open(file, os.O_RDONLY | os.O_CLOEXEC) for file in counter_files(self.path).values()]
        try:
            return b"".join(map(_inode_identity, (self._lock, *files)))
        finally:
            for file in files:
                os.close(file)

    def last_port(self) -> int | None:
        try:
            port = int((self.path / "address").read_text())
        except FileNotFoundError, ValueError:
            return None
        return port if 0 < port < 65536 else None

    def save_port(self, port: int) -> None:
        """Remember the port for the next start. A restart on a full disk works without that.

        Call this only once the database exists: `has_lost_store` takes the file as proof that there was one.
        """
        if port == (last := self.last_port()):
            return
        try:
            self._write("address", f"{port}\n".encode())
        except OSError as error:
            if last is None or error.errno not in NO_SPACE_ERRNOS:
                raise

    @property
    def is_from_secret(self) -> bool:
        return (self.path / "from-secret").exists()

    def mark_as_from_secret(self) -> None:
        self._write("from-secret", b"This node issued its own certificates from a cluster secret.\n")

    @property
    def is_witness(self) -> bool:
        return (self.path / "witness").exists()

    def mark_as_witness(self) -> None:
        if not self.is_witness:
            self._write(
                "witness", b"This store holds only what voters decide. It is none for a full member.\n"
            )

    def set_store_aside(self) -> Path | None:
        """Move a corrupt database away, so that the node can resync from its peers. Return its new path.

        Do nothing and return None if there are no peers, or if a database was already moved away. An operator
        should then inspect the disk.
        """
        corrupt_path = self.path / "store.sqlite.damaged"
        if corrupt_path.exists() or not self.has_peers:
            return None
        for suffix in ("-wal", "-shm", *JOURNAL_SUFFIXES, ""):
            with suppress(FileNotFoundError):
                (self.path / f"store.sqlite{suffix}").rename(f"{corrupt_path}{suffix}")
        return corrupt_path

    def close(self) -> None:
        os.close(self._lock)

    def _open_replayed(self) -> StoreWriter:
        """Open the store, with all commits in its database. Raises `StorageFull`."""
        writer = StoreWriter(self.database)
        if writer.recovery.changes.stores:
            writer.close()
            raise StorageFull("there is not enough disk space to replay the journal")
        return writer

    def _read_addresses(self, name: str) -> tuple[str, ...] | None:
        try:
            return tuple((self.path / name).read_text(errors="replace").split())
        except FileNotFoundError:
            return None

    def _load_or_create_key(self, path: Path, seed: bytes) -> NodeKey:
        if path.exists() or self.is_member:
            return _read_required(path, read_key)
        key = NodeKey.from_seed(seed)
        self._write(path.name, key.to_pem())
        return key

    def _write(self, name: str, content: bytes) -> None:
        temp_path = self.path / f".{name}.new"
        temp_path.unlink(missing_ok=True)
        with replace_file(self.path / name, temp_path, is_exclusive=True) as file:
            file.write(content)
        sync_directory(self.path)


def members_in(cluster: Path) -> dict[str, bool]:
    """Map the name of each member with a data directory under `cluster` to whether its daemon is running."""
    is_running: dict[str, bool] = {}
    with suppress(PermissionError):  # opening a data directory there reports the error
        for chain in sorted(cluster.glob("*/chain.pem")):
            is_running[chain.parent.name] = is_locked(chain.with_name("lock"))
    return is_running


def is_locked(path: Path) -> bool:
    lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


def encode_lines(addresses: tuple[str, ...]) -> bytes:
    return "".join(f"{address}\n" for address in addresses).encode()


def _inode_identity(file: int) -> bytes:
    """Return an open file's inode number and generation. The number alone could be reused."""
    generation = bytearray(8)
    with suppress(OSError):  # not every file system has inode generations
        fcntl.ioctl(file, INODE_GENERATION, generation)
    return os.fstat(file).st_ino.to_bytes(8, "big") + generation


def _read_required[T](path: Path, read: Callable[[Path], T]) -> T:
    """Read a file that every member must have. Raises `DataDirError` if it is missing or corrupt."""
    try:
        return read(path)
    except FileNotFoundError, ValueError:
        remedy = "restore it from a backup, or move the data directory away and join as a new node"
        raise DataDirError(f"{path} is missing or damaged; {remedy}") from None


def read_chain(path: Path) -> Chain:
    """Read a PEM certificate chain. Raises `FileNotFoundError`, or `ValueError` if it has no certificate."""
    return from_pem(path.read_bytes())


def read_key(path: Path) -> NodeKey:
    """Read a private key from a PEM file.

    Raises `FileNotFoundError`, `ValueError` if the file is not a key, or `DataDirError` if other users can access
    it.
    """
    _check_private(path, "key", "chmod 600")
    return NodeKey.from_pem(path.read_bytes())


def _revoke_group_access(data_dir: Path) -> bool:
    """Remove the group permissions that Kubernetes adds for `fsGroup` at each start of a pod.

    Return whether there were any. Nothing is changed if the directory or a key is accessible to all users, or if
    only a key has group permissions. Those changes were made by hand, and are rejected later.
    """
    modes = [path.stat().st_mode for path in (data_dir, *data_dir.glob("*.key"))]
    if not modes[0] & 0o070 or any(mode & 0o007 for mode in modes):
        return False
    for path in (data_dir, *data_dir.iterdir()):
        with suppress(FileNotFoundError, PermissionError):  # the file was deleted, or belongs to another user
            if not path.is_symlink():
                path.chmod(path.stat().st_mode & 0o700)
    return True


def _check_private(path: Path, kind: str, remedy: str) -> None:
    status = path.stat()
    if status.st_uid != os.getuid():
        raise DataDirError(f"the {kind} {path} belongs to another user")
    if stat.S_IMODE(status.st_mode) & 0o077:
        raise DataDirError(
            f"the {kind} {path} is accessible to other users; fix it with: {remedy} {quote(str(path))}"
        )
