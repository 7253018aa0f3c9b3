"""Commands that create nodes, either empty or with a given log."""

from typing import Final

from raftkv.demo.cluster import make_conf, make_config_entry, make_entry
from raftkv.demo.command import (
    CommandSet,
    DemoError,
    UsageError,
    command,
    parse_id,
    parse_ids,
    parse_number,
    parse_terms,
)
from raftkv.raft import ConfState

_GROUP: Final = "Creating nodes"
_LIMITS: Final = (
    "append_bytes_max",
    "apply_bytes_max",
    "inflight_appends_max",
    "promote_lag_entries_max",
    "uncommitted_bytes_max",
)


class Setup(CommandSet):
    @command(_GROUP, "founded VOTERS [learners=IDS] [outgoing=IDS]")
    def founded(self, voters: str, learners: str = "", outgoing: str = "") -> None:
        """Create the nodes of a freshly bootstrapped cluster, for example: founded 1,2,3.

        Each holds entry 1@1, the initial configuration. With outgoing= the configuration is joint,
        so decisions need a majority of both sets of voters.
        """
        self.config(voters, learners, outgoing)
        self.cluster.add_bootstrapped(self.conf, [member for member, _ in self.conf.sessions])

    @command(_GROUP, "empty IDS")
    def empty(self, nodes: str) -> None:
        """Create nodes with an empty disk, which belong to no cluster."""
        self.cluster.add_empty(parse_ids(nodes))

    @command(_GROUP, "config VOTERS [learners=IDS] [outgoing=IDS]")
    def config(self, voters: str, learners: str = "", outgoing: str = "") -> None:
        """Set the configuration that entry 1@1 holds in nodes created by `node`."""
        self.conf = make_conf(parse_ids(voters), parse_ids(learners), parse_ids(outgoing))

    @command(_GROUP, "node N terms=TERMS [commit=INDEX] [term=TERM] [vote=ID]")
    def node(
        self, node: str, terms: str, commit: str = "0", term: str = "", vote: str = "none"
    ) -> None:
        """Create a node whose log has entries of these terms, for example: node 1 terms=1,1,2.

        1@1 holds the configuration from the last `config` or `founded` command.
        """
        entry_terms = parse_terms(terms)
        if not entry_terms or self.conf == ConfState():
            raise DemoError("1@1 needs a configuration: run `config 1,2,3` first")
        if entry_terms != sorted(entry_terms):
            raise UsageError(f"terms must not decrease along a log: {terms}")
        entries = [
            make_entry(index, entry_term)
            if index > 1
            else make_config_entry(1, entry_term, self.conf)
            for index, entry_term in enumerate(entry_terms, 1)
        ]
        self.cluster.add_with_log(
            parse_id(node),
            entries,
            term=parse_number(term, entry_terms[-1]) if term else None,
            vote=None if vote == "none" else parse_id(vote),
            commit=parse_number(commit, 0, len(entries)),
        )

    @command(_GROUP, "limits NAME=VALUE ...")
    def limits(self, **limits: str) -> None:
        """Set limits for nodes that are created or restarted from now on.

        append_bytes_max (per Append), apply_bytes_max (per turn), inflight_appends_max (per peer,
        at least 1), promote_lag_entries_max (of a learner), uncommitted_bytes_max (proposals beyond
        it are dropped).
        """
        for name in limits:
            if name not in _LIMITS:
                raise UsageError(f"there is no limit {name!r}; choose from: {', '.join(_LIMITS)}")
        self.settings.update(
            {
                name: parse_number(value, 1 if name == "inflight_appends_max" else 0)
                for name, value in limits.items()
            }
        )
