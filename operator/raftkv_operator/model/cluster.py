"""A whole RaftKVCluster: its parser, and the rules that span metadata, spec and status."""

from collections.abc import Mapping

import msgspec
from msgspec import Struct, structs

from raftkv_operator.model import names
from raftkv_operator.model.errors import InvalidSpecError
from raftkv_operator.model.fields import unknown_paths
from raftkv_operator.model.objects import JsonObject, is_deleting, quantity
from raftkv_operator.model.spec import (
    InheritedMetadata,
    RestoreSpec,
    Retention,
    Rule,
    Spec,
    StoreAccess,
    TlsMode,
)
from raftkv_operator.model.status import CaRecord, ClusterStatus, TlsStatus

# Validated on the whole object, where metadata.name is visible.
ROOT_RULES = (
    Rule(
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && "
        "size(self.metadata.name) <= 40",
        "the name must be a DNS label of at most 40 characters that starts with a letter: pods, "
        "services and labels are named after it",
    ),
    Rule(
        "!self.metadata.name.endsWith('-peers')",
        "the name must not end in '-peers': it could collide with a headless Service",
    ),
    Rule(
        "!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && "
        "has(self.status.clusterID) && (self.status.clusterID == oldSelf.status.clusterID || "
        "(has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom) && "
        "self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))",
        "status.clusterID cannot be changed once it is set",
    ),
)


class Cluster(Struct, frozen=True, kw_only=True):
    """A parsed RaftKVCluster."""

    name: str
    namespace: str
    uid: str
    generation: int
    created_at: str = ""  # RFC 3339
    is_deleting: bool
    spec: Spec
    status: ClusterStatus
    unknown_fields: tuple[str, ...] = ()  # paths in the spec
    may_start_empty: bool = False  # see `names.ANNOTATION_START_EMPTY`

    def metadata(
        self, labels: Mapping[str, str], annotations: Mapping[str, str] | None = None
    ) -> JsonObject:
        """Merge ``labels`` and ``annotations`` over the inherited ones, omitting empty maps."""
        inherited = self.spec.inherited_metadata
        merged = {
            "labels": {**inherited.labels, **labels},
            "annotations": {**inherited.annotations, **(annotations or {})},
        }
        return {name: values for name, values in merged.items() if values}

    @property
    def claim_metadata(self) -> InheritedMetadata:
        """The user's labels and annotations for the members' claims."""
        inherited, storage = self.spec.inherited_metadata, self.spec.storage
        return InheritedMetadata(
            labels=inherited.labels | storage.labels,
            annotations=inherited.annotations | storage.annotations,
        )

    @property
    def volume_size(self) -> str:
        """The size of a new volume. The data may need all that the existing ones have reached."""
        sizes = [self.spec.storage.size]
        if self.status.bootstrap is not None and self.status.storage_size is not None:
            sizes.append(self.status.storage_size)
        return max(sizes, key=lambda size: quantity(size) or 0)

    @property
    def extra_member(self) -> str | None:
        """The pod that is added while the storage class changes."""
        change = self.status.storage_class_change
        return None if change is None else change.extra_member

    @property
    def backup_folder(self) -> str | None:
        """The URL of this cluster's own backups."""
        backup = self.spec.backup
        return None if backup is None else f"{backup.to.rstrip('/')}/{self.namespace}/{self.name}"

    @property
    def restore(self) -> RestoreSpec | None:
        """`spec.restore`, with what it takes from `spec.backup` if it reads the same folder."""
        restore, backup, unset = self.spec.restore, self.spec.backup, StoreAccess()
        if restore is None or backup is None:
            return restore
        source = restore.source or self.backup_folder
        if not f"{source}/".startswith(f"{self.backup_folder}/"):
            return restore
        inherited = {
            name: getattr(backup, name)
            for name, default in structs.asdict(unset).items()
            if getattr(restore, name) == default
        }
        return structs.replace(restore, source=source, **inherited)

    @property
    def retains_data(self) -> bool:
        return self.spec.storage.when_deleted is Retention.RETAIN

    @property
    def issuing_ca(self) -> CaRecord | None:
        """The CA whose Secret the pod template mounts."""
        tls = self.tls
        if tls is None:
            return None
        return next((item for item in tls.authorities if item.secret == tls.secret), None)

    @property
    def tls_mode(self) -> TlsMode:
        """The effective TLS mode.

        If the spec has none, a new cluster uses Optional and an existing one keeps its mode.
        """
        if self.spec.tls.mode is not None:
            return self.spec.tls.mode
        if self.status.tls is not None:
            return self.status.tls.mode
        return TlsMode.OPTIONAL if self.status.bootstrap is None else TlsMode.DISABLED

    @property
    def tls(self) -> TlsStatus | None:
        """The TLS state for the pods, or None if they have no CA."""
        recorded = self.status.tls
        return None if recorded is None or recorded.secret is None else recorded

    @property
    def is_plain(self) -> bool:
        """Whether the pods run without a CA. False for a new cluster that is waiting for one."""
        is_new = self.status.bootstrap is None and self.tls_mode is not TlsMode.DISABLED
        return self.tls is None and not is_new

    @property
    def uses_tls(self) -> bool:
        """Whether every member accepts TLS, so that it can be required of clients."""
        return self.tls is not None and self.tls.step > 1


def parse_cluster(body: JsonObject) -> Cluster:
    """Parse a RaftKVCluster object.

    Raises:
        InvalidSpecError: The spec does not match the types, which means that the installed CRD
            is outdated or was edited.
    """
    metadata = body["metadata"]
    try:
        spec = msgspec.convert(body.get("spec") or {}, Spec)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"spec is not valid for this operator version: {error}") from error
    if spec.restore is not None and spec.restore.source is None and spec.backup is None:
        raise InvalidSpecError("spec.restore needs from, because there is no spec.backup")
    confirmed = (metadata.get("annotations") or {}).get(names.ANNOTATION_START_EMPTY)
    return Cluster(
        name=metadata["name"],
        namespace=metadata["namespace"],
        uid=metadata["uid"],
        generation=metadata.get("generation", 0),
        created_at=metadata.get("creationTimestamp", ""),
        is_deleting=is_deleting(body),
        spec=spec,
        status=parse_status(body),
        unknown_fields=tuple(dict.fromkeys(unknown_paths(body["spec"], Spec, "spec"))),
        may_start_empty=confirmed == metadata["uid"],
    )


def parse_status(body: JsonObject) -> ClusterStatus:
    """Parse the status, which may be absent. Raise InvalidSpecError if it is malformed."""
    try:
        return msgspec.convert(body.get("status") or {}, ClusterStatus)
    except msgspec.ValidationError as error:
        raise InvalidSpecError(f"status is not valid for this operator version: {error}") from error


def to_json(value: Struct) -> JsonObject:
    """Convert an API value to JSON that compares equal to what the API server returns."""
    # `to_builtins` would keep tuples, which never equal the lists in a response.
    return msgspec.json.decode(msgspec.json.encode(value), type=JsonObject)
