"""Enable TLS, rotate the CA, or disable TLS, without downtime.

`status.tls` records the current step. The nodes read it from a ConfigMap and report it back.

    step  accept  connect with   advance when every member
    0     plain   plain          (a rolling restart mounts the CA)
    1     both    plain          is at step 1
    2     both    TLS            is at step 2 and has no plain connection left
    3     TLS     TLS

Members two steps apart could not communicate. An unreachable member may return with an old step, so
each step waits for all members. Disabling TLS runs the steps in reverse.

CA rotation: create the new CA, wait until all members trust both, restart them with new
certificates, then drop the old CA from the members and, a day later, from the client bundle.
"""

import hashlib
import ssl
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import annotations_of, seconds_of, time_text
from raftkv_operator.model.observed import NodeTls, Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import TlsMode
from raftkv_operator.model.status import CaRecord, TlsStatus
from raftkv_operator.planner.actions import Action, CreateCa, RecordTls
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.step import Operation, Step, StepName, acting, waiting

PLAIN, BOTH, CONNECT_BY_TLS, TLS_ONLY = range(4)

# A starting pod may get a slightly stale ConfigMap from its kubelet's cache.
SETTLED_SECONDS = 60.0
# Applications are expected to reload their CA bundle within this time.
CLIENTS_SECONDS = 600.0
_RETIRED_SECONDS = 86400.0
# A CA is valid for ten years.
_AGE_SECONDS_MAX = 7 * 365 * 86400.0


def needs_ca(cluster: Cluster, observed: Observed) -> bool:
    """Return whether the planner needs a new CA in this pass."""
    tls = cluster.status.tls
    if cluster.tls_mode is TlsMode.DISABLED:
        return False
    if tls is None or tls.secret is None:
        return True
    (newest, *others) = reversed(trusted(tls))
    return not others and (
        observed.is_ca_lost
        or cluster.spec.tls.rotate_at not in ("", tls.rotated_at)
        or observed.now_seconds - seconds_of(newest.at) > _AGE_SECONDS_MAX
    )


def trusted(tls: TlsStatus) -> list[CaRecord]:
    """Return the CAs that members trust, oldest first."""
    return [item for item in tls.authorities if item.retired_at is None]


def fingerprint(ca: CaRecord) -> str:
    """Return the CA's SHA-256 fingerprint, as nodes report it."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca.certificate)).hexdigest()


def plain_clients(observed: Observed) -> int | None:
    """Count recent plain-text clients, rounded up so that traffic causes no status writes."""
    counts = [pod.node.tls.plain_clients for pod in observed.pods if pod.node and pod.node.tls]
    count = sum(counts)
    return (10 ** len(str(count - 1)) if count > 1 else count) if counts else None


def next_step(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    new_ca: CreateCa | None,
    *,
    is_formed: bool,
) -> Step | None:
    """Return the next step toward the desired TLS state, or None if it is reached.

    The actions only record state, so they never disturb another operation.
    """
    # Once the bootstrap is recorded, running pods must be migrated, even during a long restore.
    is_recorded = cluster.status.bootstrap is not None
    urgent = (_rescue if is_recorded else _initialize)(cluster, observed, new_ca)
    if urgent:
        return Step(actions=urgent)
    if led is None or not is_formed or cluster.spec.replicas == 0:
        return None
    return _change(led, new_ca)


# ---- without a leader -----------------------------------------------------------------------


def _initialize(cluster: Cluster, observed: Observed, ca: CreateCa | None) -> tuple[Action, ...]:
    """Set up TLS for a new cluster, whose pods can start at the final step."""
    tls = cluster.status.tls
    if tls is None and any(pod.node is not None and pod.node.cluster_id for pod in observed.pods):
        return ()  # an existing cluster is adopted first, then migrated
    if cluster.tls_mode is TlsMode.DISABLED:
        is_plain = tls is None or tls.step == PLAIN
        return () if is_plain else (_record(cluster, observed, PLAIN, "spec.tls.mode is Disabled"),)
    if ca is None:
        return ()
    # If the retained CA's Secret turns out to be gone, the next pass creates a new one.
    retained = _retained_ca(cluster, observed) if tls is None else None
    tls = _with_ca(cluster, observed, ca, only=True)
    step = CONNECT_BY_TLS if observed.tokens is None else TLS_ONLY
    if retained is not None:
        tls = structs.replace(tls, step=step, secret=retained.secret, authorities=(retained,))
        return (RecordTls(tls, "reuse the CA of the existing volumes"),)
    tls = structs.replace(tls, step=step, secret=ca.secret)
    return ca, RecordTls(tls, "the initial members start with TLS")


class _RetainedCa(msgspec.Struct):
    """The annotation that lets a recreated cluster find its CA. Secrets cannot be read."""

    audience: str  # a claim copied to another name or namespace cannot use the CA
    ca: CaRecord


def ca_annotations(cluster: Cluster) -> dict[str, str]:
    """Return the annotation for the cluster's claims, if its CA outlives it."""
    ca = cluster.issuing_ca
    if ca is None or not ca.retained:
        return {}
    value = _RetainedCa(names.audience(cluster.name, cluster.namespace), ca)
    return {names.ANNOTATION_CA: msgspec.json.encode(value).decode()}


def _retained_ca(cluster: Cluster, observed: Observed) -> CaRecord | None:
    found = []
    for claim in observed.claims.values():
        text = annotations_of(claim).get(names.ANNOTATION_CA, "")
        with suppress(ValueError):  # absent or edited
            value = msgspec.json.decode(text, type=_RetainedCa)
            fingerprint(value.ca)
            if value.audience == names.audience(cluster.name, cluster.namespace):
                found.append((seconds_of(value.ca.at), value.ca))
    return max(found, key=lambda item: item[0])[1] if found else None


def _rescue(cluster: Cluster, observed: Observed, ca: CreateCa | None) -> tuple[Action, ...]:
    """Repair states in which nodes cannot start or the operator cannot reach them."""
    tls = cluster.status.tls
    if tls is None or tls.secret is None:
        return ()
    # At the last step, the admin port needs a token even if the client port does not.
    if tls.step == TLS_ONLY and observed.tokens_refused is not None and cluster.spec.is_open:
        why = "the operator cannot authenticate"
        return (_record(cluster, observed, CONNECT_BY_TLS, why),)
    if not observed.is_ca_lost:
        return ()
    if ca is not None:
        record = _with_ca(cluster, observed, ca)
        return ca, RecordTls(record, f"Secret {tls.secret} is gone")
    newest = trusted(tls)[-1]
    if newest.secret != tls.secret and all(_accepts(pod, newest) for pod in observed.pods):
        why = f"Secret {tls.secret} is gone, and {newest.secret} replaces it"
        return (RecordTls(structs.replace(tls, secret=newest.secret), why),)
    return ()


def _accepts(pod: PodView, ca: CaRecord) -> bool:
    """Return whether this pod would accept a peer certificate issued by ``ca``."""
    if pod.node is None:
        # A pod that is not running reads the current trust bundle when it starts.
        return pod.down_reason is not None
    return pod.node.tls is None or _trusts(pod.node.tls, ca)


# ---- step by step ---------------------------------------------------------------------------


def _change(led: LedCluster, ca: CreateCa | None) -> Step | None:
    cluster, observed = led.cluster, led.observed
    tls = cluster.status.tls
    if cluster.tls_mode is TlsMode.DISABLED:
        return None if tls is None or tls.step == PLAIN else _toward_plain(led, tls)
    if tls is None or tls.secret is None:
        if ca is None:
            return None
        initial = _with_ca(cluster, observed, ca, only=True)
        initial = structs.replace(initial, step=BOTH, secret=ca.secret)
        record = RecordTls(initial, "pods restart with a CA")
        return acting(Operation(Reason.ENCRYPT, StepName.RESTART), ca, record)
    return _rotate(led, tls, ca) or _toward_tls(led, tls)


def _toward_tls(led: LedCluster, tls: TlsStatus) -> Step | None:
    cluster, observed = led.cluster, led.observed
    if tls.mode is not cluster.tls_mode:
        changed = structs.replace(tls, mode=cluster.tls_mode)
        return Step(actions=(RecordTls(changed, f"clients: {cluster.tls_mode.value}"),))
    if tls.step == TLS_ONLY:
        return None
    operation = Operation(Reason.ENCRYPT, StepName(f"Step{tls.step + 1}"))
    # After a reverted spec change, some nodes may still use a certificate of a removed CA.
    expected = fingerprint(trusted(tls)[-1])
    blockers = _blockers(
        led,
        lambda state: (
            state is not None
            and state.step >= tls.step
            and expected in state.authorities
            and state.issued_by == expected
        ),
    )
    if blockers is not None:
        return waiting(operation, f"waiting for {blockers} to reach TLS step {tls.step}")
    if tls.step == CONNECT_BY_TLS:
        blockers = _blockers(led, lambda state: state is not None and state.plain_links == 0)
        if blockers is not None:
            return waiting(operation, f"waiting for {blockers} to close all plain-text connections")
        if observed.tokens is None:
            return None  # the operator could not authenticate at step 3; reported as a condition
    return _settled(led, tls, operation) or acting(
        operation, _record(cluster, observed, tls.step + 1, "every member is ready for it")
    )


def _toward_plain(led: LedCluster, tls: TlsStatus) -> Step | None:
    operation = Operation(Reason.DECRYPT, StepName(f"Step{tls.step - 1}"))
    blockers = _blockers(led, lambda state: state is None or state.step <= tls.step)
    if blockers is not None:
        return waiting(operation, f"waiting for {blockers} to reach TLS step {tls.step}")
    record = _record(led.cluster, led.observed, tls.step - 1, "spec.tls.mode is Disabled")
    return _settled(led, tls, operation) or acting(operation, record)


def _settled(led: LedCluster, tls: TlsStatus, operation: Operation) -> Step | None:
    """Wait until no kubelet can still have the previous step in its cache."""
    if led.observed.now_seconds - seconds_of(tls.since) >= SETTLED_SECONDS:
        return None
    return waiting(operation, f"waiting a minute for TLS step {tls.step} to reach every machine")


def has_plain_connection(cluster: Cluster, observed: Observed, pod: PodView) -> bool:
    """Return whether the pod must restart to replace its plain-text peer connections.

    Peer connections last as long as the process. Cutting one could leave a write's outcome unknown,
    whereas a restart drains the node first.
    """
    tls = cluster.status.tls
    if tls is None or tls.step != CONNECT_BY_TLS or cluster.tls_mode is TlsMode.DISABLED:
        return False
    state = [_tls_of(each) for each in observed.pods]
    all_at_step = all(item is not None and item.step >= CONNECT_BY_TLS for item in state)
    own = _tls_of(pod)
    return all_at_step and own is not None and own.plain_links > 0


# ---- CA rotation ----------------------------------------------------------------------------


def _rotate(led: LedCluster, tls: TlsStatus, ca: CreateCa | None) -> Step | None:
    cluster, observed = led.cluster, led.observed
    if ca is not None:
        record = RecordTls(_with_ca(cluster, observed, ca), "distribute the new CA")
        return acting(Operation(Reason.ROTATE_CA, StepName.ANNOUNCE), ca, record)
    (newest, *others) = reversed(trusted(tls))
    if newest.secret != tls.secret:
        operation = Operation(Reason.ROTATE_CA, StepName.TRUST)
        blockers = _blockers(led, lambda state: state is None or _trusts(state, newest))
        if blockers is not None:
            return waiting(operation, f"waiting for {blockers} to trust {newest.secret}")
        if observed.now_seconds - seconds_of(newest.at) < CLIENTS_SECONDS:
            text = "waiting 10 minutes for clients to load the new CA"
            return waiting(operation, text, ahead=("restart all pods",))
        switched = structs.replace(tls, secret=newest.secret)
        return acting(operation, RecordTls(switched, f"certificates come from {newest.secret}"))
    if others:
        operation = Operation(Reason.ROTATE_CA, StepName.FORGET)
        expected = fingerprint(newest)
        blockers = _blockers(led, lambda state: state is None or state.issued_by == expected)
        if blockers is not None:
            return waiting(
                operation, f"waiting for {blockers} to have a certificate from the new CA"
            )
        now = time_text(observed.now_seconds)
        items = tuple(
            structs.replace(item, retired_at=now) if item in others else item
            for item in tls.authorities
        )
        retired = structs.replace(tls, authorities=items)
        return acting(operation, RecordTls(retired, "members trust only the new CA"))
    kept = tuple(
        item
        for item in tls.authorities
        if item.retired_at is None
        or observed.now_seconds - seconds_of(item.retired_at) < _RETIRED_SECONDS
    )
    if len(kept) < len(tls.authorities):
        pruned = structs.replace(tls, authorities=kept)
        return Step(actions=(RecordTls(pruned, "remove the old CA from the client bundle"),))
    return None


# ---- helpers --------------------------------------------------------------------------------


def _blockers(led: LedCluster, is_ready: Callable[[NodeTls | None], bool]) -> str | None:
    """List the members that block the next step, or return None if there are none."""
    found: list[str] = []
    for member in (*led.voters, *led.learners):
        pod = led.pod_of(member)
        if pod is None or pod.node is None:
            why = led.observed.why_unresponsive(member.name) or "another volume"
            found.append(f"{member.name} ({why})")
        elif not is_ready(pod.node.tls):
            found.append(member.name)
    return ", ".join(found) or None


def _tls_of(pod: PodView) -> NodeTls | None:
    return None if pod.node is None else pod.node.tls


def _trusts(state: NodeTls | None, ca: CaRecord) -> bool:
    return state is not None and fingerprint(ca) in state.authorities


def _record(cluster: Cluster, observed: Observed, step: int, why: str) -> RecordTls:
    """Record a new step. Step 0 also removes the CAs."""
    tls = cluster.status.tls
    assert tls is not None
    now = time_text(observed.now_seconds)
    changed = structs.replace(tls, mode=cluster.tls_mode, step=step, since=now)
    if step == PLAIN:
        changed = structs.replace(changed, secret=None, authorities=(), plain_clients=None)
    return RecordTls(changed, why)


def _with_ca(
    cluster: Cluster, observed: Observed, ca: CreateCa, *, only: bool = False
) -> TlsStatus:
    """Add a CA to the TLS state, replacing the others if ``only`` is set."""
    now = time_text(observed.now_seconds)
    tls = cluster.status.tls or TlsStatus(mode=cluster.tls_mode, step=PLAIN, since=now)
    new = CaRecord(
        secret=ca.secret,
        certificate=ca.certificate,
        at=now,
        retained=cluster.retains_data,
        short_names=True,
    )
    return structs.replace(
        tls,
        mode=cluster.tls_mode,
        since=now if only else tls.since,
        authorities=(new,) if only else (*tls.authorities, new),
        rotated_at=cluster.spec.tls.rotate_at or None,
    )
