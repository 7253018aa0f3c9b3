"""The identity file: a random member id generated with the data directory, and the cluster id.

It is written on an empty volume, and again when the node bootstraps or joins a cluster. A node that
loses its volume gets a new id, so it can never vote twice in one term (thesis 3.8). A node that
joins under a reserved id remembers its random id too, and the cluster accepts only that pair.

The file has one header line with the format version and a CRC32C, followed by JSON.
"""

import google_crc32c
import msgspec

from raftkv.raft.messages import ConfState, NodeId
from raftkv.raft.state import Rng
from raftkv.storage.disk import Close, DiskTask
from raftkv.storage.durable_file import read_file, replace_file
from raftkv.storage.errors import CorruptionError
from raftkv.storage.layout import IDENTITY, ROOT

_HEADER = b"raftkv identity 1 crc32c "
# Far larger than any configuration.
_SIZE_BYTES_MAX = 16 << 20


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node's identity, which lasts as long as its disk."""

    member_id: NodeId  # random, unique, never 0
    cluster_id: str | None = None  # None until it joins a cluster; it does not vote until then
    # The initial configuration, if this node bootstrapped its cluster. A node that crashes before
    # writing its first entry resumes with the same members.
    founding: ConfState | None = None
    # The random id that the node had before it took a reserved id. Unset if it never did.
    first_id: NodeId | msgspec.UnsetType = msgspec.UNSET

    @property
    def disk_id(self) -> NodeId:
        """The id that was generated with the data directory. The log's segments carry it."""
        return self.member_id if self.first_id is msgspec.UNSET else self.first_id


def random_nonzero(rng: Rng) -> int:
    """Return a random non-zero 64-bit number. Zero means "none" in many places."""
    while True:
        value = rng.getrandbits(64)
        if value:
            return value


def create_identity(rng: Rng) -> Identity:
    """Return a new identity. The caller must write it to disk before using it."""
    return Identity(member_id=random_nonzero(rng))


def adopt_cluster(
    identity: Identity, cluster_id: str, founding: ConfState | None
) -> DiskTask[Identity]:
    """Permanently and durably bind the node to a cluster.

    The caller must not act as a member until the task has finished.
    """
    assert identity.cluster_id is None, "a member never changes its cluster"
    assert cluster_id, "the cluster id must not be empty"
    adopted = msgspec.structs.replace(identity, cluster_id=cluster_id, founding=founding)
    yield from write_identity(adopted)
    return adopted


def write_identity(identity: Identity) -> DiskTask[None]:
    """Durably replace the identity file."""
    handle = yield from replace_file(ROOT, IDENTITY, [encode_identity(identity)])
    yield (Close(handle),)


def read_identity() -> DiskTask[Identity]:
    """Read the identity file, which must exist. Raise `CorruptionError` if it is damaged."""
    return decode_identity((yield from read_file(f"{ROOT}/{IDENTITY}", _SIZE_BYTES_MAX)))


def encode_identity(identity: Identity) -> bytes:
    body = msgspec.json.encode(identity) + b"\n"
    return b"%s%08x\n%s" % (_HEADER, google_crc32c.value(body), body)


def decode_identity(content: bytes) -> Identity:
    """Parse an identity file. Raise `CorruptionError` if it is damaged."""
    header, _, body = content.partition(b"\n")
    if not header.startswith(_HEADER):
        raise CorruptionError(IDENTITY, "not an identity file of this version of raftkv")
    if header != b"%s%08x" % (_HEADER, google_crc32c.value(body)):
        raise CorruptionError(IDENTITY, "the checksum does not match")
    try:
        identity = msgspec.json.decode(body, type=Identity)
    except ValueError as error:
        raise CorruptionError(IDENTITY, f"cannot be decoded: {error}") from None
    if not 0 < identity.member_id < 1 << 64:
        raise CorruptionError(IDENTITY, "the member id is not a non-zero 64-bit number")
    return identity
