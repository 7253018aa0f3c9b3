"""How a cluster comes to speak TLS, gets another authority, and goes back: while it serves.

Called by the planner. Pure. `status.tls` says how far it is; the nodes are told by a ConfigMap that
is made from it, and tell what they have heard.

    step  members take  they connect by   the next step when every member
    0     plain         plain             (the pods restart one by one, and get the authority)
    1     both          plain             has heard of step 1
    2     both          TLS               has heard of step 2, and no plain link is left
    3     TLS           TLS

Two members are never two steps apart: they could not talk to each other. A member that is away may
return with what it heard last, so everything waits for it. The way back is the same.

Another authority: make it -> every member trusts both -> restart with certificates of the new one
-> members forget the old one, clients a day later.
"""

import hashlib
import ssl
from collections.abc import Callable

from msgspec import structs

from raftkv_operator.model.api import AuthorityRecord, Cluster, TlsMode, TlsStatus
from raftkv_operator.model.objects import seconds_of, time_text
from raftkv_operator.model.observed import NodeTls, Observed, PodView
from raftkv_operator.planner.actions import Action, CreateAuthority, RecordTls
from raftkv_operator.planner.led_cluster import Change, LedCluster, Operation, acting, waiting
from raftkv_operator.resources.stateful_set import template_hash

ENCRYPT = "Encrypt"
DECRYPT = "Decrypt"
ROTATE_AUTHORITY = "RotateAuthority"

PLAIN, BOTH, CONNECT_BY_TLS, TLS_ALONE = range(4)

# A pod that starts is told by its machine, which may know the ConfigMap as it was a moment ago.
SETTLED_SECONDS = 60.0
# Applications read the certificates that they trust anew within this time.
CLIENTS_SECONDS = 600.0
_FORGOTTEN_SECONDS = 86400.0
# An authority is valid for ten years.
_AGE_SECONDS_MAX = 7 * 365 * 86400.0


def needs_authority(cluster: Cluster, observed: Observed) -> bool:
    """Whether the planner will want a new authority in this pass."""
    tls = cluster.status.tls
    if cluster.tls_mode is TlsMode.DISABLED:
        return False
    if tls is None or tls.secret is None:
        return True
    (newest, *others) = reversed(trusted(tls))
    return not others and (
        observed.is_authority_lost
        or cluster.spec.tls.rotate_at not in ("", tls.rotated_at)
        or observed.now_seconds - seconds_of(newest.at) > _AGE_SECONDS_MAX
    )


def trusted(tls: TlsStatus) -> list[AuthorityRecord]:
    """The authorities by which members trust each other, the newest last."""
    return [item for item in tls.authorities if item.retired_at is None]


def fingerprint(authority: AuthorityRecord) -> str:
    """As nodes tell it."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(authority.certificate)).hexdigest()


def too_old(cluster: Cluster, observed: Observed) -> list[str]:
    """Pods that were given an authority, and whose nodes do not know what that is."""
    if cluster.tls is None:
        return []
    current = template_hash(cluster)
    return [
        pod.name
        for pod in observed.pods
        if pod.is_plain
        or (pod.template_hash == current and pod.node is not None and pod.node.tls is None)
    ]


def plain_clients(observed: Observed) -> int | None:
    """How many clients came without TLS lately: rounded, or traffic would rewrite the status."""
    told = [pod.node.tls.plain_clients for pod in observed.pods if pod.node and pod.node.tls]
    count = sum(told)
    return (10 ** len(str(count - 1)) if count > 1 else count) if told else None


def next_step(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    new_authority: CreateAuthority | None,
    *,
    is_formed: bool,
) -> Change | None:
    """What brings the cluster closer to what the spec asks for; None: it is there.

    Its actions only record, so they disturb nothing that is under way.
    """
    # From the record on, which may wait long for a backup, running pods have to follow.
    has_begun = cluster.status.bootstrap is not None
    urgent = (_rescue if has_begun else _found)(cluster, observed, new_authority)
    if urgent:
        return Change(actions=urgent)
    if led is None or not is_formed or cluster.spec.replicas == 0:
        return None
    return _change(led, new_authority)


# ---- what needs no leader -------------------------------------------------------------------


def _found(
    cluster: Cluster, observed: Observed, authority: CreateAuthority | None
) -> tuple[Action, ...]:
    """Before there is a cluster nobody has to be waited for: its first pods start encrypted."""
    tls = cluster.status.tls
    if tls is None and any(pod.node is not None and pod.node.cluster_id for pod in observed.pods):
        return ()  # there is one: it is adopted first, and changes while it serves
    current = template_hash(cluster)
    is_too_old = any(pod.is_plain and pod.template_hash == current for pod in observed.pods)
    if is_too_old and tls is not None and cluster.spec.tls.mode is None:
        plain = structs.replace(tls, mode=TlsMode.DISABLED)
        why = "the image is too old for TLS, which nobody asked for"
        return (RecordTls(_without_authority(plain), why),)
    if cluster.tls_mode is TlsMode.DISABLED:
        is_plain = tls is None or tls.step == PLAIN
        return () if is_plain else (_record(cluster, observed, PLAIN, "spec.tls.mode is Disabled"),)
    if authority is None:
        return ()
    tls = _with_authority(cluster, observed, authority, only=True)
    step = CONNECT_BY_TLS if observed.tokens is None else TLS_ALONE
    tls = structs.replace(tls, step=step, secret=authority.secret)
    return authority, RecordTls(tls, "the first members begin so")


def _rescue(
    cluster: Cluster, observed: Observed, authority: CreateAuthority | None
) -> tuple[Action, ...]:
    """What keeps nodes from starting, or the operator from reaching them, comes before all else."""
    tls = cluster.status.tls
    if tls is None or tls.secret is None:
        return ()
    if tls.step == TLS_ALONE and observed.tokens_refused is not None:
        why = "the operator cannot show who it is"
        return (_record(cluster, observed, CONNECT_BY_TLS, why),)
    if not observed.is_authority_lost:
        return ()
    if authority is not None:
        record = _with_authority(cluster, observed, authority)
        return authority, RecordTls(record, f"Secret {tls.secret} is gone")
    newest = trusted(tls)[-1]
    if newest.secret != tls.secret and all(_may_meet(pod, newest) for pod in observed.pods):
        why = f"Secret {tls.secret} is gone, and {newest.secret} takes its place"
        return (RecordTls(structs.replace(tls, secret=newest.secret), why),)
    return ()


def _may_meet(pod: PodView, authority: AuthorityRecord) -> bool:
    """Whether a node with a certificate of ``authority`` may start beside this pod."""
    if pod.node is None:
        # One that waits for the Secret does not run: it trusts whom it is told to when it starts.
        return pod.trouble is not None
    return pod.node.tls is None or _trusts(pod.node.tls, authority)


# ---- step by step ---------------------------------------------------------------------------


def _change(led: LedCluster, authority: CreateAuthority | None) -> Change | None:
    cluster, observed = led.cluster, led.observed
    tls = cluster.status.tls
    if cluster.tls_mode is TlsMode.DISABLED:
        return None if tls is None or tls.step == PLAIN else _toward_plain(led, tls)
    if tls is None or tls.secret is None:
        if authority is None:
            return None
        began = _with_authority(cluster, observed, authority, only=True)
        began = structs.replace(began, step=BOTH, secret=authority.secret)
        record = RecordTls(began, "pods restart with an authority")
        return acting(Operation(ENCRYPT, "Restart"), authority, record)
    return _rotate(led, tls, authority) or _toward_tls(led, tls)


def _toward_tls(led: LedCluster, tls: TlsStatus) -> Change | None:
    cluster, observed = led.cluster, led.observed
    if tls.mode is not cluster.tls_mode:
        changed = structs.replace(tls, mode=cluster.tls_mode)
        return Change(actions=(RecordTls(changed, f"clients: {cluster.tls_mode.value}"),))
    if tls.step == TLS_ALONE:
        return None
    operation = Operation(ENCRYPT, f"Step{tls.step + 1}")
    # After a change of mind, some may still show a certificate of an authority that is gone.
    wanted = fingerprint(trusted(tls)[-1])
    held = _held_by(
        led,
        lambda said: (
            said is not None
            and said.step >= tls.step
            and wanted in said.authorities
            and said.issued_by == wanted
        ),
    )
    if held is not None:
        return waiting(operation, f"waiting for {held} to hear of TLS step {tls.step}")
    if tls.step == CONNECT_BY_TLS:
        held = _held_by(led, lambda said: said is not None and said.plain_links == 0)
        if held is not None:
            return waiting(operation, f"waiting for the last link without TLS of {held}")
        if observed.tokens is None:
            return None  # the operator could not show who it is: see the condition
    return _settled(led, tls, operation) or acting(
        operation, _record(cluster, observed, tls.step + 1, "every member is ready for it")
    )


def _toward_plain(led: LedCluster, tls: TlsStatus) -> Change | None:
    operation = Operation(DECRYPT, f"Step{tls.step - 1}")
    held = _held_by(led, lambda said: said is None or said.step <= tls.step)
    if held is not None:
        return waiting(operation, f"waiting for {held} to hear of TLS step {tls.step}")
    record = _record(led.cluster, led.observed, tls.step - 1, "spec.tls.mode is Disabled")
    return _settled(led, tls, operation) or acting(operation, record)


def _settled(led: LedCluster, tls: TlsStatus, operation: Operation) -> Change | None:
    """None once the present step was told so long ago that no machine tells the former one."""
    if led.observed.now_seconds - seconds_of(tls.since) >= SETTLED_SECONDS:
        return None
    return waiting(operation, f"TLS step {tls.step} has a minute to reach every machine")


def holds_old_link(cluster: Cluster, observed: Observed, pod: PodView) -> bool:
    """Whether the pod must restart since it still talks to others without TLS.

    Links live as long as their nodes, and one that is cut may leave a client's write unanswered: a
    restart hands everything over first.
    """
    tls = cluster.status.tls
    if tls is None or tls.step != CONNECT_BY_TLS or cluster.tls_mode is TlsMode.DISABLED:
        return False
    said = [_tls_of(each) for each in observed.pods]
    is_heard = all(item is not None and item.step >= CONNECT_BY_TLS for item in said)
    own = _tls_of(pod)
    return is_heard and own is not None and own.plain_links > 0


# ---- another authority ----------------------------------------------------------------------


def _rotate(led: LedCluster, tls: TlsStatus, authority: CreateAuthority | None) -> Change | None:
    cluster, observed = led.cluster, led.observed
    if authority is not None:
        record = RecordTls(_with_authority(cluster, observed, authority), "members learn of it")
        return acting(Operation(ROTATE_AUTHORITY, "Announce"), authority, record)
    (newest, *others) = reversed(trusted(tls))
    if newest.secret != tls.secret:
        operation = Operation(ROTATE_AUTHORITY, "Trust")
        held = _held_by(led, lambda said: said is None or _trusts(said, newest))
        if held is not None:
            return waiting(operation, f"waiting for {held} to trust {newest.secret}")
        if observed.now_seconds - seconds_of(newest.at) < CLIENTS_SECONDS:
            text = "clients have 10 minutes to learn of the new authority"
            return waiting(operation, text, ahead=("restart all pods",))
        switched = structs.replace(tls, secret=newest.secret)
        return acting(operation, RecordTls(switched, f"certificates come from {newest.secret}"))
    if others:
        operation = Operation(ROTATE_AUTHORITY, "Forget")
        wanted = fingerprint(newest)
        held = _held_by(led, lambda said: said is None or said.issued_by == wanted)
        if held is not None:
            return waiting(operation, f"waiting for {held} to have a certificate of the new one")
        now = time_text(observed.now_seconds)
        items = tuple(
            structs.replace(item, retired_at=now) if item in others else item
            for item in tls.authorities
        )
        retired = structs.replace(tls, authorities=items)
        return acting(operation, RecordTls(retired, "members trust the new authority alone"))
    kept = tuple(
        item
        for item in tls.authorities
        if item.retired_at is None
        or observed.now_seconds - seconds_of(item.retired_at) < _FORGOTTEN_SECONDS
    )
    if len(kept) < len(tls.authorities):
        forgotten = structs.replace(tls, authorities=kept)
        return Change(actions=(RecordTls(forgotten, "clients forget the old authority"),))
    return None


# ---- helpers --------------------------------------------------------------------------------


def _held_by(led: LedCluster, is_ready: Callable[[NodeTls | None], bool]) -> str | None:
    """The members that a step waits for, and why they do not answer; None: it waits for nobody."""
    names: list[str] = []
    old = too_old(led.cluster, led.observed)
    for member in (*led.voters, *led.learners):
        pod = led.pod_of(member)
        if pod is None or pod.node is None:
            why = led.observed.why_silent(member.name) or "another volume"
            names.append(f"{member.name} ({why})")
        elif not is_ready(pod.node.tls):
            is_old = member.name in old
            names.append(f"{member.name} (its image is too old)" if is_old else member.name)
    return ", ".join(names) or None


def _tls_of(pod: PodView) -> NodeTls | None:
    return None if pod.node is None else pod.node.tls


def _trusts(said: NodeTls | None, authority: AuthorityRecord) -> bool:
    return said is not None and fingerprint(authority) in said.authorities


def _record(cluster: Cluster, observed: Observed, step: int, why: str) -> RecordTls:
    """Another step; at 0 nothing of the authority is left to nodes."""
    tls = cluster.status.tls
    assert tls is not None
    now = time_text(observed.now_seconds)
    changed = structs.replace(tls, mode=cluster.tls_mode, step=step, since=now)
    return RecordTls(_without_authority(changed) if step == PLAIN else changed, why)


def _without_authority(tls: TlsStatus) -> TlsStatus:
    return structs.replace(tls, step=PLAIN, secret=None, authorities=(), plain_clients=None)


def _with_authority(
    cluster: Cluster, observed: Observed, authority: CreateAuthority, *, only: bool = False
) -> TlsStatus:
    """The record with a new authority beside those there are, or as the ``only`` one."""
    now = time_text(observed.now_seconds)
    tls = cluster.status.tls or TlsStatus(mode=cluster.tls_mode, step=PLAIN, since=now)
    new = AuthorityRecord(secret=authority.secret, certificate=authority.certificate, at=now)
    return structs.replace(
        tls,
        mode=cluster.tls_mode,
        since=now if only else tls.since,
        authorities=(new,) if only else (*tls.authorities, new),
        rotated_at=cluster.spec.tls.rotate_at or None,
    )
