"""A cluster's own certificate authority, from which its nodes make their certificates.

Made by `reconcile`, since it takes randomness; the planner gets it as a value. The key goes into a
Secret that the operator may create and cannot read, and is forgotten after that. A thief of it can
pose as this cluster and as nobody else.
"""

from datetime import datetime, timedelta
from ipaddress import ip_network

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.errors import KubeError
from raftkv_operator.planner.actions import CreateAuthority
from raftkv_operator.resources import SECRET

# The Secret of a cluster is asked for so often, and sooner when a pod waits for something.
_ASK_SECONDS = 600.0
_ASK_SOON_SECONDS = 10.0

_YEARS = timedelta(days=3652)
_CLOCK_SKEW = timedelta(hours=1)


def make_authority(
    cluster: str, namespace: str, *, cluster_domain: str, now: datetime
) -> CreateAuthority:
    """A new authority for the names of one cluster, valid for ten years."""
    key = ec.generate_private_key(ec.SECP256R1())
    # The moment tells it from the one before it. A common name has 64 characters at most.
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, namespace),
            x509.NameAttribute(NameOID.COMMON_NAME, f"RaftKV {cluster} {now:%Y%m%d%H%M%S}"),
        ]
    )
    hosts = [
        *names.service_hosts(cluster, namespace, cluster_domain),
        *names.peer_domains(cluster, namespace, cluster_domain),
        "localhost",
    ]
    permitted: list[x509.GeneralName] = [x509.DNSName(host) for host in hosts]
    permitted += [x509.IPAddress(ip_network(each)) for each in ("127.0.0.1/32", "::1/128")]
    public = key.public_key()
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + _YEARS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.NameConstraints(permitted, None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(key, hashes.SHA256())
    )
    return CreateAuthority(
        secret=names.authority_secret(cluster, certificate.fingerprint(hashes.SHA256()).hex()),
        certificate=certificate.public_bytes(serialization.Encoding.PEM).decode(),
        key=key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ).decode(),
    )


class _Asked(Struct, frozen=True):
    at: datetime
    is_gone: bool


class Secrets:
    """Whether the Secrets that pods mount are still there: asked without reading them."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._asked: dict[tuple[str, str], _Asked] = {}  # by namespace and name

    async def is_gone(self, cluster: Cluster, now: datetime, *, is_awaited: bool) -> bool:
        """Whether pods of ``cluster`` cannot start any more; ``is_awaited``: one does not."""
        if cluster.tls is None or cluster.tls.secret is None:
            return False
        key = (cluster.namespace, cluster.tls.secret)
        known = self._asked.get(key)
        patience = timedelta(seconds=_ASK_SOON_SECONDS if is_awaited else _ASK_SECONDS)
        if known is not None and now - known.at < patience:
            return known.is_gone
        try:
            is_gone = not await self._kube.is_taken(SECRET, *key)
        except KubeError:
            return False  # it does not let us make one: that says nothing
        old = now - timedelta(seconds=2 * _ASK_SECONDS)
        self._asked = {name: item for name, item in self._asked.items() if item.at > old}
        self._asked[key] = _Asked(now, is_gone)
        return is_gone
