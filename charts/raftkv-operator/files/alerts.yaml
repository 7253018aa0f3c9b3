# Generated from observability/alerts.py by `make dashboards`. Do not edit.
groups:
- name: raftkv
  rules:
  - alert: RaftKVNoLeader
    expr: raftkv_has_leader == 0 and raftkv_voters > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.instance }} of {{ $labels.job }} has no leader'
      description: It cannot serve writes or linearizable reads. If all nodes report this, the cluster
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
      summary: '{{ $labels.job }} has no quorum: {{ $value }} nodes are up'
      description: Prometheus can reach fewer nodes than a quorum. The cluster cannot accept writes.
      runbook: docs/monitoring.md#raftkvinsufficientmembers
  - alert: RaftKVNodeDown
    expr: up == 0 and on (job) max by (job) (last_over_time(raftkv_term[1d]))
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} of {{ $labels.job }} is down'
      description: Prometheus cannot scrape this node.
      runbook: docs/monitoring.md#raftkvnodedown
  - alert: RaftKVQuorumFragile
    expr: max by (job) (raftkv_fault_tolerance) < 1 and max by (job) (raftkv_voters) > 2
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} cannot tolerate another failure'
      description: Losing one more voter would stop a cluster that is sized to tolerate a failure.
      runbook: docs/monitoring.md#raftkvquorumfragile
  - alert: RaftKVLeaderFlapping
    expr: max by (job) (increase(raftkv_leader_changes_total[10m])) >= 3
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} changed its leader {{ $value | humanize }} times in 10 minutes'
      description: Each change stops writes for about a second. The leaders' network, disk or CPU is too
        slow for the election timeout.
      runbook: docs/monitoring.md#raftkvleaderflapping
  - alert: RaftKVFsyncSlow
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_wal_fsync_seconds_bucket[2m])))
      > 0.5
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a write
      description: This is the 99th percentile of the log's fsync time. Every write waits for the disks
        of a quorum.
      runbook: docs/monitoring.md#raftkvfsyncslow
  - alert: RaftKVPeerSlow
    expr: avg_over_time(raftkv_peer_rtt_seconds[2m]) > 0.15
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} waits {{ $value | humanizeDuration }} for responses from {{ $labels.peer
        }}'
      description: This is the mean heartbeat round trip over 2 minutes. It delays every write that needs
        this peer for its quorum, and is close to the election timeout.
      runbook: docs/monitoring.md#raftkvpeerslow
  - alert: RaftKVProposalsFailing
    expr: sum by (job) (rate(raftkv_proposals_failed_total[2m])) / (sum by (job) (rate(raftkv_proposals_failed_total[2m]))
      + sum by (job) (rate(raftkv_proposals_committed_total[2m]))) > 0.05
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $value | humanizePercentage }} of the writes of {{ $labels.job }} fail'
      description: This share of client writes was rejected or has an unknown outcome.
      runbook: docs/monitoring.md#raftkvproposalsfailing
  - alert: RaftKVQuotaNearlyFull
    expr: max by (job) (raftkv_logical_bytes / raftkv_quota_bytes) > 0.9
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota'
      description: At the quota, every write that needs more space fails with 507.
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
      description: 'Two replicas that applied the same entries differ: one of them serves wrong data.'
      runbook: docs/monitoring.md#raftkvhashmismatch
  - alert: RaftKVEventLoopLag
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_event_loop_lag_seconds_bucket[2m])))
      > 0.3
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} has an event loop lag of {{ $value | humanizeDuration }}'
      description: This is the 99th percentile of timer delay. At about one election timeout, the node
        loses its leadership.
      runbook: docs/monitoring.md#raftkveventlooplag
  - alert: RaftKVSnapshotFailing
    expr: raftkv_snapshot_failing == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} cannot take a snapshot'
      description: Its Raft log grows until the volume is full. The node logs the reason.
      runbook: docs/monitoring.md#raftkvsnapshotfailing
  - alert: RaftKVReloadFailing
    expr: raftkv_reload_failing == 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} cannot reload its files ({{ $labels.files }})'
      description: Changed certificates or tokens could not be loaded. The node keeps using the old ones.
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
      summary: The operator cannot reconcile {{ $labels.namespace }}/{{ $labels.name }}
      description: The last {{ $value }} attempts failed. The cluster's conditions give the reason.
      runbook: docs/monitoring.md#raftkvreconcilestuck
  - alert: RaftKVClusterUnavailable
    expr: raftkv_operator_cluster_ready == 0 and raftkv_operator_cluster_replicas > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} is not Available'
      description: The operator finds no leader. The cluster's Available condition gives the reason.
      runbook: docs/monitoring.md#raftkvclusterunavailable
  - alert: RaftKVBackupOverdue
    expr: time() - raftkv_operator_backup_verified_timestamp_seconds > 2 * raftkv_operator_backup_interval_seconds
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} has no recent backup'
      description: Two consecutive backups were missed or failed their test restore. The cluster's BackedUp
        condition gives the reason.
      runbook: docs/monitoring.md#raftkvbackupoverdue
  - alert: RaftKVArchiveGap
    expr: raftkv_operator_archive_gap_timestamp_seconds > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Continuous archiving of {{ $labels.namespace }}/{{ $labels.name }} has stalled
      description: Point-in-time recovery is not possible for this period. The cluster's BackedUp condition
        gives the start and the reason.
      runbook: docs/monitoring.md#raftkvarchivegap
  - alert: RaftKVOperatorDown
    expr: max by (job) (last_over_time(raftkv_operator_reconcile_total[1d])) unless on (job) up == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The RaftKV operator is down
      description: Clusters keep serving, but are not repaired or reconfigured.
      runbook: docs/monitoring.md#raftkvoperatordown
