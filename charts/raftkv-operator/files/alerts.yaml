# Made from observability/alerts.py by `make dashboards`. Do not edit.
groups:
- name: raftkv
  rules:
  - alert: RaftKVNoLeader
    expr: raftkv_has_leader == 0 and raftkv_voters > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.instance }} of {{ $labels.job }} knows no leader'
      description: It serves no linearizable read and takes no write. If all nodes say so, the cluster
        has no quorum.
      runbook: docs/monitoring.md#raftkvnoleader
  - alert: RaftKVInsufficientMembers
    expr: (sum by (job) (up) or 0 * (max by (job) (raftkv_voters) or max by (job) (last_over_time(raftkv_voters[1d]))))
      < floor((max by (job) (raftkv_voters) or max by (job) (last_over_time(raftkv_voters[1d]))) / 2)
      + 1 unless on (job) label_join(raftkv_operator_cluster_replicas == 0, "job", "/", "namespace", "name")
      unless on (job) label_join((last_over_time(raftkv_operator_cluster_replicas[1d]) unless on (namespace,
      name) raftkv_operator_cluster_replicas and on (job) raftkv_operator_reconcile_total), "job", "/",
      "namespace", "name")
    for: 3m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.job }} has no quorum: {{ $value }} nodes answer'
      description: Fewer nodes answer Prometheus than a quorum needs. The cluster takes no writes.
      runbook: docs/monitoring.md#raftkvinsufficientmembers
  - alert: RaftKVNodeDown
    expr: up == 0 and on (job) max by (job) (last_over_time(raftkv_term[1d]))
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} of {{ $labels.job }} does not answer'
      description: Prometheus gets no metrics from this node.
      runbook: docs/monitoring.md#raftkvnodedown
  - alert: RaftKVQuorumFragile
    expr: max by (job) (raftkv_fault_tolerance) < 1 and max by (job) (raftkv_voters) > 2
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} bears no further failure'
      description: The loss of one more voter would stop a cluster that was built to bear one.
      runbook: docs/monitoring.md#raftkvquorumfragile
  - alert: RaftKVLeaderFlapping
    expr: max by (job) (increase(raftkv_leader_changes_total[10m])) >= 3
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} changed its leader {{ $value | humanize }} times in 10 minutes'
      description: Each change stops writes for about a second. Network, disk or CPU of the leaders are
        too slow for the election timeout.
      runbook: docs/monitoring.md#raftkvleaderflapping
  - alert: RaftKVFsyncSlow
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_wal_fsync_seconds_bucket[2m])))
      > 0.5
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a write
      description: 99th percentile of making a batch of the log durable. Every write of the cluster waits
        for the disks of a quorum.
      runbook: docs/monitoring.md#raftkvfsyncslow
  - alert: RaftKVPeerSlow
    expr: avg_over_time(raftkv_peer_rtt_seconds[2m]) > 0.15
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} waits {{ $value | humanizeDuration }} for answers of {{ $labels.peer
        }}'
      description: Mean round trip of heartbeats over 2 minutes. It adds to every write if the peer is
        needed for the quorum, and comes near the election timeout.
      runbook: docs/monitoring.md#raftkvpeerslow
  - alert: RaftKVProposalsFailing
    expr: sum by (job) (rate(raftkv_proposals_failed_total[2m])) / (sum by (job) (rate(raftkv_proposals_failed_total[2m]))
      + sum by (job) (rate(raftkv_proposals_committed_total[2m]))) > 0.05
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $value | humanizePercentage }} of the writes of {{ $labels.job }} fail'
      description: Writes that were refused or whose outcome is unknown, of all that clients sent.
      runbook: docs/monitoring.md#raftkvproposalsfailing
  - alert: RaftKVQuotaNearlyFull
    expr: max by (job) (raftkv_logical_bytes / raftkv_quota_bytes) > 0.9
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota'
      description: Beyond the quota every write that needs room is refused with 507.
      runbook: docs/monitoring.md#raftkvquotanearlyfull
  - alert: RaftKVLearnerStuck
    expr: max by (job) (raftkv_learners) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} has {{ $value }} learners that were not promoted'
      description: A learner holds data but does not vote. Usually it is promoted within seconds.
      runbook: docs/monitoring.md#raftkvlearnerstuck
  - alert: RaftKVHashMismatch
    expr: raftkv_hash_mismatch > 0
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.instance }} and a peer hold different data'
      description: 'Two replicas that applied the same entries differ: one of them answers wrongly.'
      runbook: docs/monitoring.md#raftkvhashmismatch
  - alert: RaftKVEventLoopLag
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_event_loop_lag_seconds_bucket[2m])))
      > 0.3
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} reacts {{ $value | humanizeDuration }} late'
      description: 99th percentile of how late timers run. From about an election timeout on, the node
        loses its leadership.
      runbook: docs/monitoring.md#raftkveventlooplag
  - alert: RaftKVSnapshotFailing
    expr: raftkv_snapshot_failing == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} cannot make a snapshot'
      description: Its log is not cut and grows until the volume is full. The log of the node says why.
      runbook: docs/monitoring.md#raftkvsnapshotfailing
  - alert: RaftKVReloadFailing
    expr: raftkv_reload_failing == 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} does not use its changed files ({{ $labels.files }})'
      description: Certificates or tokens were changed and cannot be read. The node goes on with the old
        ones, until they expire.
      runbook: docs/monitoring.md#raftkvreloadfailing
  - alert: RaftKVCertificateExpiring
    expr: raftkv_certificate_expiring == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A certificate of {{ $labels.instance }} ({{ $labels.use }}) expires soon or has expired
      description: New connections fail once it has expired. `raftkv status` shows its subject and date.
      runbook: docs/monitoring.md#raftkvcertificateexpiring
- name: raftkv-operator
  rules:
  - alert: RaftKVReconcileStuck
    expr: raftkv_operator_cluster_failed_passes > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The operator cannot do what {{ $labels.namespace }}/{{ $labels.name }} needs
      description: Every pass over the cluster fails; {{ $value }} so far. Conditions and Events of the
        cluster say why.
      runbook: docs/monitoring.md#raftkvreconcilestuck
  - alert: RaftKVClusterUnavailable
    expr: raftkv_operator_cluster_ready == 0 and raftkv_operator_cluster_replicas > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} is not Available'
      description: The operator finds no leader. The condition Available of the cluster says why.
      runbook: docs/monitoring.md#raftkvclusterunavailable
  - alert: RaftKVBackupOverdue
    expr: time() - raftkv_operator_backup_verified_timestamp_seconds > 2 * raftkv_operator_backup_interval_seconds
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} has no backup that is new enough'
      description: Two backups in a row were not made, or could not be restored for a try. The condition
        BackedUp of the cluster says why.
      runbook: docs/monitoring.md#raftkvbackupoverdue
  - alert: RaftKVArchiveGap
    expr: raftkv_operator_archive_gap_timestamp_seconds > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Changes of {{ $labels.namespace }}/{{ $labels.name }} are not in the archive
      description: Only the moments of its backups can be restored. The condition BackedUp of the cluster
        says since when, and why.
      runbook: docs/monitoring.md#raftkvarchivegap
  - alert: RaftKVOperatorDown
    expr: max by (job) (last_over_time(raftkv_operator_reconcile_total[1d])) unless on (job) up == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The RaftKV operator does not answer
      description: Clusters go on serving, but nobody repairs or changes them.
      runbook: docs/monitoring.md#raftkvoperatordown
