"""Generate a cluster's CA, from which the nodes issue their own certificates.

The key is stored in a Secret that the operator can create but not read. Name constraints limit a
stolen key to impersonating this one cluster.
"""

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.errors import KubeError
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.planner.actions import CreateCa
from raftkv_operator.resources import SECRET

# How often to check that the Secret exists: normally, and while a pod fails to start.
_CHECK_SECONDS = 600.0
_CHECK_SOON_SECONDS = 10.0

_LIFETIME = timedelta(days=3653)
_CLOCK_SKEW = timedelta(hours=1)


def generate_ca(cluster: str, namespace: str, *, cluster_domain: str, now: datetime) -> CreateCa:
    """Generate a CA for one cluster's names, valid for ten years."""
    key = ec.generate_private_key(ec.SECP256R1())
    # The timestamp distinguishes successive CAs. A common name is limited to 64 characters.
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, namespace),
            x509.NameAttribute(NameOID.COMMON_NAME, f"RaftKV {cluster} {now:%Y%m%d%H%M%S}"),
        ]
    )
    hosts = [
        *names.service_hosts(cluster, namespace, cluster_domain),
        *names.peer_domains(cluster, namespace, cluster_domain),
        *names.short_peer_domains(cluster, namespace),
        "localhost",
    ]
    # DNS names only: BoringSSL (gRPC's C core, Envoy) rejects constraints on IP addresses.
    permitted = [x509.DNSName(host) for host in hosts]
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
        .not_valid_after(now + _LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.NameConstraints(permitted, None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(key, hashes.SHA256())
    )
    return CreateCa(
        secret=names.ca_secret(cluster, certificate.fingerprint(hashes.SHA256()).hex()),
        certificate=certificate.public_bytes(serialization.Encoding.PEM).decode(),
        key=key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ).decode(),
    )


def ca_secret(cluster: Cluster, name: str, certificate: str = "", key: str = "") -> JsonObject:
    """Build the CA's Secret. Like the claims, it outlives the cluster by default."""
    owners = [] if cluster.retains_data else [names.owner_reference(cluster.name, cluster.uid)]
    return {
        "apiVersion": SECRET.api_version,
        "kind": SECRET.name,
        "metadata": {
            "name": name,
            "namespace": cluster.namespace,
            **cluster.metadata(names.labels(cluster.name), names.ARGO_ANNOTATIONS),
            "ownerReferences": owners,
        },
        "type": f"{names.GROUP}/ca",
        "immutable": True,
        "stringData": {"ca.crt": certificate, "ca.key": key},
    }


class _Check(Struct, frozen=True):
    at: datetime
    is_gone: bool


class Secrets:
    """Checks that CA Secrets still exist, without permission to read them."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._checks: dict[tuple[str, str], _Check] = {}  # by cluster UID and name

    async def is_gone(self, cluster: Cluster, now: datetime, *, is_awaited: bool) -> bool:
        """Return whether the CA's Secret was deleted. Set ``is_awaited`` if a pod is stuck."""
        if cluster.tls is None or cluster.tls.secret is None:
            return False
        key = (cluster.uid, cluster.tls.secret)
        known = self._checks.get(key)
        interval = timedelta(seconds=_CHECK_SOON_SECONDS if is_awaited else _CHECK_SECONDS)
        if known is not None and now - known.at < interval:
            return known.is_gone
        try:
            # Admission runs before the name is checked, so the Secret must look like a real one.
            is_gone = not await self._kube.is_taken(SECRET, ca_secret(cluster, cluster.tls.secret))
        except KubeError:
            return False  # a rejected dry run proves nothing
        old = now - timedelta(seconds=2 * _CHECK_SECONDS)
        self._checks = {name: item for name, item in self._checks.items() if item.at > old}
        self._checks[key] = _Check(now, is_gone)
        return is_gone
