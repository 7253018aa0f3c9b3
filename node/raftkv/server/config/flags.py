"""The table of a node's settings, in the order of `raftkv node --help`.

A field such as `max_watchers` declares the flag `--max-watchers`, the variable
`RAFTKV_MAX_WATCHERS` and the key `max-watchers` of the configuration file. To add a setting, add a
field, read it as `settings.flags.NAME` in the process or in a handler, and run `make reference`.

The module `settings` checks combinations of flags, and translates some for the node class.
"""

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from raftkv.server.config.capacity import WATCHERS_MAX_MAX, memory_bytes, watchers_max
from raftkv.server.config.declaration import (
    ADDRESS,
    COUNT,
    DIRECTORY,
    DURATION,
    FILE,
    MILLISECONDS,
    SECONDS,
    SIZE,
    SWITCH,
    Setting,
    Syntax,
    one_of,
)
from raftkv.server.net.addresses import Address

# Two defaults are more than a single value. Without --max-value-bytes, each API has its own limit.
VALUE_BYTES_DEFAULT: Final = 1 << 20
ETCD_VALUE_BYTES_DEFAULT: Final = 1536 << 10
# Without --history-retention, history is kept this long, and longer while it fits the budget.
HISTORY_SECONDS_DEFAULT: Final = 600
HISTORY_BUDGET_BYTES: Final = 32 << 20


def setting(syntax: Syntax, help_text: str, **options: Any) -> Any:  # noqa: ANN401 - as `field`
    """Declare a field of `Flags`. The options are those of `Setting`."""
    declared = Setting(syntax, help_text, **options)
    return field(default_factory=declared.default_value, metadata={Setting: declared})


# ruff: noqa: RUF009 - `setting` returns a field, not a shared default
@dataclass(frozen=True, slots=True, kw_only=True)
class Flags:
    """The parsed settings. A `DURATION` is in seconds, and None means not given."""

    data: Path = setting(
        DIRECTORY, "Data directory, created if missing. Each node needs its own.", is_required=True
    )
    id: str | None = setting(Syntax("NAME"), "Name of this node.  [default: the host name]")
    addr: Address = setting(ADDRESS, "Listen address for clients.", default="127.0.0.1:7400")
    peer_addr: Address | None = setting(
        ADDRESS, "Listen address for peers.  [default: --addr's port + 1]"
    )
    admin_addr: Address | None = setting(
        ADDRESS, "Serve admin calls only on this address.", is_for_security=True
    )
    metrics_addr: Address | None = setting(
        ADDRESS, "Also serve metrics and probes on this address."
    )
    advertise_peer: Address | None = setting(
        ADDRESS, "Address that peers connect to.  [default: as in --peers, else --peer-addr]"
    )
    advertise_client: str | None = setting(
        Syntax("URL"), "URL that clients are redirected to.  [default: --addr]"
    )
    peers: str | None = setting(
        Syntax("LIST"), "Initial members: n1=HOST:PORT,n2=... or HOST:PORT,..."
    )
    heartbeat_ms: int = setting(
        MILLISECONDS,
        "Interval between the leader's heartbeats.",
        default=80,
        minimum=10,
        maximum=10_000,
    )
    election_ms: int = setting(
        MILLISECONDS,
        "Minimum election timeout; at least 3 heartbeats.",
        default=300,
        maximum=60_000,
    )
    drain_seconds: float = setting(
        SECONDS,
        "How long to keep serving after SIGTERM.",
        default=8.0,
        minimum=0,
        maximum=40,  # Kubernetes kills the pod after 60 s, so a longer drain could not finish
    )
    max_value_bytes: int | None = setting(
        SIZE,
        "Largest value accepted.  [default: 1MiB; 1.5MiB through etcd's API]",
        minimum=1,
        maximum=16 << 20,  # a value must fit in one log entry and one peer frame
    )
    max_txn_ops: int = setting(
        COUNT,
        "Maximum number of comparisons, and of operations per branch, in a transaction.",
        default=128,  # as in etcd
        minimum=1,
        maximum=10_000,  # they are applied in one turn, at about 10 microseconds each
    )
    max_watchers: int = setting(
        COUNT,
        "Maximum number of concurrent watches and long polls.  [default: 819 per MiB of memory "
        "beyond 128 MiB, from 10000 to 1000000]",
        compute_default=lambda: watchers_max(memory_bytes()),
        minimum=0,
        maximum=WATCHERS_MAX_MAX,
    )
    quota_bytes: int | None = setting(
        SIZE,
        "Store size above which only writes that free space are accepted. It is lowered if the "
        "store would not fit the volume.  [default: 2 GiB, or a quarter of the volume minus 50 MiB"
        " if that is smaller]",
        minimum=1 << 10,  # a smaller number is probably meant to have a unit
        maximum=1 << 40,  # the memory map is several times larger, and must fit the address space
    )
    history_retention: float | None = setting(
        DURATION,
        "How long old revisions remain available to reads and watches. With 'forever', only "
        "clients compact them, and they can fill the quota.  [default: 10m, and longer while the "
        "history fits in 32 MiB and a tenth of the quota]",
        minimum="1s",
        maximum="7d",
        infinity="forever",
        former_name="history_keep",
    )
    finalize_after: float = setting(
        DURATION,
        "How long all members must have run a new release before the upgrade is finalized, which "
        "rules out a rollback. With 'never', only `raftkv upgrade finalize` does that.",
        default="24h",
        infinity="never",
    )
    snapshot_min_bytes: int = setting(
        SIZE,
        "Take a snapshot when the log has grown by this much.",
        default=64 << 20,
        minimum=1,
        maximum=16 << 30,
    )
    tls_cert: Path | None = setting(
        FILE, "Certificate (PEM) for TLS on the client and admin listeners.", is_for_security=True
    )
    tls_key: Path | None = setting(
        FILE, "Unencrypted private key for --tls-cert.", is_for_security=True
    )
    tls_ca: Path | None = setting(
        FILE, "Require client certificates issued by one of these CAs.", is_for_security=True
    )
    peer_tls_cert: Path | None = setting(
        FILE, "Certificate (PEM) for peer connections; must match this host.", is_for_security=True
    )
    peer_tls_key: Path | None = setting(
        FILE, "Unencrypted private key for --peer-tls-cert.", is_for_security=True
    )
    peer_tls_ca: Path | None = setting(
        FILE, "CAs that issue the certificates of peers.", is_for_security=True
    )
    ca_dir: Path | None = setting(
        DIRECTORY,
        "Directory with ca.crt and ca.key (see `raftkv certs`). The node issues and renews its own"
        " certificate, encrypts peer connections, and serves clients over HTTP and HTTPS.",
        former_name="authority",
        is_for_security=True,
    )
    tls_names: str | None = setting(
        Syntax("LIST"), "Additional host names and IP addresses for that certificate."
    )
    auth_token: str | None = setting(
        Syntax("OPTIONS"),
        "Also accept JWTs that another program signs for etcd users, as in etcd: "
        "jwt,pub-key=FILE,sign-method=RS256.",
    )
    auth_token_file: Path | None = setting(
        FILE, "Require tokens. Each line: SHA256-OF-TOKEN ROLE [KEY-PREFIX].", is_for_security=True
    )
    auth_token_ttl: float | None = setting(
        DURATION,
        "How long an etcd user's token is valid. Default: until the password changes.",
        minimum="1s",
    )
    access_file: Path | None = setting(
        FILE,
        "TLS mode, trusted CAs and grants, in the operator's JSON format.",
        is_for_security=True,
    )
    allow_anonymous: bool = setting(
        SWITCH,
        "While no credentials are configured, give everyone who can connect full access, not only"
        " callers on this machine.",
        default=False,
    )
    allow_plain_peers: bool = setting(
        SWITCH,
        "Listen for peers beyond loopback without TLS. Everyone who can reach that port can read"
        " and change all data.",
        default=False,
    )
    audit: str = setting(
        one_of("changes", "writes"),
        "What to audit besides denied requests: cluster changes, or writes as well.",
        default="changes",
    )
    strict_reconfig_check: bool = setting(
        SWITCH,
        "Refuse member changes through etcd's API unless a quorum has been connected for 5 s.",
        default=False,
    )
    strict_etcd: bool = setting(
        SWITCH,
        "Fail etcd calls that etcd would fail: on a learner, and reads during a leader change.",
        default=False,
    )
    watch_progress_notify_interval: float = setting(
        DURATION,
        "How often an idle etcd watch gets a progress notification, if it requests them.",
        default="5s",
        minimum="100ms",
        maximum="1h",
    )
    rebuild: bool = setting(SWITCH, "Discard the store and rebuild it from the log.", default=False)
    runtime_dir: Path | None = setting(
        DIRECTORY,
        "A directory that is cleared on reboot, used to detect unsynced store files.  [default: "
        "the system's temporary directory]",
    )
    stop_at_eof: bool = setting(
        SWITCH,
        "Shut down when standard input is closed; for nodes run as child processes.",
        default=False,
    )
    log_format: str = setting(
        one_of("text", "json"), "Format of the log on standard error.", default="text"
    )
    log_level: str = setting(
        one_of("debug", "info", "warning", "error"),
        "Minimum level of logged messages.",
        default="info",
    )


SETTINGS: Final[dict[str, Setting]] = {each.name: each.metadata[Setting] for each in fields(Flags)}


def parse_flags(**given: object) -> Flags:
    """Read values as users write them, such as ``finalize_after="1h"``. Raises SettingsError."""
    parsed = {
        name: SETTINGS[name].read(name, value) for name, value in given.items() if value is not None
    }
    return Flags(**parsed)
