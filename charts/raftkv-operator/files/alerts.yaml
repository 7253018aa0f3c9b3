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
      summary: '{{ or $labels.pod $labels.instance }} of {{ with $labels.app_kubernetes_io_instance }}{{
        $labels.namespace }}/{{ . }}{{ else }}{{ $labels.job }}{{ end }} has no leader'
      description: It cannot serve writes or linearizable reads. If all nodes report this, the cluster
        has no quorum.
      runbook: docs/alerts.md#raftkvnoleader
  - alert: RaftKVInsufficientMembers
    expr: (count by (job, namespace, app_kubernetes_io_instance) (((up == 1 and on (job, instance) raftkv_voters
      > 0) unless on (job, instance) raftkv_is_learner == 1)) or 0 * (max by (job, namespace, app_kubernetes_io_instance)
      (raftkv_voters > 0) or max by (job, namespace, app_kubernetes_io_instance) (last_over_time(raftkv_voters[1d])
      > 0))) < floor((max by (job, namespace, app_kubernetes_io_instance) (raftkv_voters > 0) or max by
      (job, namespace, app_kubernetes_io_instance) (last_over_time(raftkv_voters[1d]) > 0)) / 2) + 1 unless
      on (job) label_join(max by (namespace, name) (raftkv_operator_cluster_replicas == 0 or (last_over_time(raftkv_operator_cluster_replicas[1d])
      and on (job) (raftkv_operator_reconcile_total unless on (job, instance) raftkv_operator_view_current
      == 0) or topk by (namespace, name) (1, max by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_replicas
      > 0)[1d:1m]))) < on (job) group_left () max by (job) (max_over_time(timestamp((raftkv_operator_reconcile_total
      unless on (job, instance) raftkv_operator_view_current == 0))[1d:1m])) or topk by (namespace, name)
      (1, max by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_replicas > 0)[1d:1m])))
      < max by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_deleted)[1d:1m])))
      unless on (namespace, name) raftkv_operator_cluster_replicas), "job", "/", "namespace", "name")
      unless on (namespace, app_kubernetes_io_instance) label_join(max by (namespace, name) (raftkv_operator_cluster_replicas
      == 0 or (last_over_time(raftkv_operator_cluster_replicas[1d]) and on (job) (raftkv_operator_reconcile_total
      unless on (job, instance) raftkv_operator_view_current == 0) or topk by (namespace, name) (1, max
      by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_replicas > 0)[1d:1m])))
      < on (job) group_left () max by (job) (max_over_time(timestamp((raftkv_operator_reconcile_total
      unless on (job, instance) raftkv_operator_view_current == 0))[1d:1m])) or topk by (namespace, name)
      (1, max by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_replicas > 0)[1d:1m])))
      < max by (job, namespace, name) (max_over_time(timestamp(raftkv_operator_cluster_deleted)[1d:1m])))
      unless on (namespace, name) raftkv_operator_cluster_replicas), "app_kubernetes_io_instance", "",
      "name")
    for: 3m
    labels:
      severity: critical
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} has no quorum: {{ $value }} voters are up'
      description: Prometheus can reach fewer voters than a quorum. The cluster cannot accept writes.
      runbook: docs/alerts.md#raftkvinsufficientmembers
  - alert: RaftKVNotServing
    expr: count by (job, namespace, app_kubernetes_io_instance, code) (((max_over_time(raftkv_problem{severity="error",
      code!="QuorumLost"}[1m]) == 1 unless (max_over_time(raftkv_problem{severity="error", code="Lagging"}[1m])
      == 1 and on (job, instance) raftkv_is_learner == 1)) or on (job, instance) label_replace(raftkv_ready
      == 0 and on (job, instance) ((up == 1 and on (job, instance) raftkv_voters > 0) unless on (job,
      instance) raftkv_is_learner == 1) unless on (job, instance) (raftkv_has_leader == 0 and raftkv_voters
      > 0), "code", "NotReady", "", ""))) and on (job, namespace, app_kubernetes_io_instance) ((count
      by (job, namespace, app_kubernetes_io_instance) (max_over_time(raftkv_problem{severity="error",
      code=~"QuotaExceeded|NoSpaceAlarm|CommitStalled"}[1m]) == 1) or (count by (job, namespace, app_kubernetes_io_instance)
      (((up == 1 and on (job, instance) raftkv_voters > 0) unless on (job, instance) raftkv_is_learner
      == 1) unless on (job, instance) raftkv_problem{severity="error", code="DiskFull"} == 1) or 0 * (max
      by (job, namespace, app_kubernetes_io_instance) (raftkv_voters > 0) or max by (job, namespace, app_kubernetes_io_instance)
      (last_over_time(raftkv_voters[1d]) > 0))) < floor((max by (job, namespace, app_kubernetes_io_instance)
      (raftkv_voters > 0) or max by (job, namespace, app_kubernetes_io_instance) (last_over_time(raftkv_voters[1d])
      > 0)) / 2) + 1) or ((max by (job, namespace, app_kubernetes_io_instance) (raftkv_voters > 0) or
      max by (job, namespace, app_kubernetes_io_instance) (last_over_time(raftkv_voters[1d]) > 0)) unless
      on (job, namespace, app_kubernetes_io_instance) ((up == 1 and on (job, instance) raftkv_voters >
      0) unless on (job, instance) (raftkv_has_leader == 0 and raftkv_voters > 0) unless on (job, instance)
      raftkv_ready == 0 unless on (job, instance) raftkv_problem{severity="error", code!~"QuotaExceeded|NoSpaceAlarm|CommitStalled"}
      == 1)))
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} refuses requests: {{ $labels.code }} on {{ $value }} of its members'
      description: Writes fail, or no member is ready. `raftkv status` names the members and the remedy.
      runbook: docs/alerts.md#raftkvnotserving
  - alert: RaftKVMemberUnhealthy
    expr: ((max_over_time(raftkv_problem{severity="error", code!="QuorumLost"}[1m]) == 1 unless (max_over_time(raftkv_problem{severity="error",
      code="Lagging"}[1m]) == 1 and on (job, instance) raftkv_is_learner == 1)) or on (job, instance)
      label_replace(raftkv_ready == 0 and on (job, instance) ((up == 1 and on (job, instance) raftkv_voters
      > 0) unless on (job, instance) raftkv_is_learner == 1) unless on (job, instance) (raftkv_has_leader
      == 0 and raftkv_voters > 0), "code", "NotReady", "", ""))
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} of {{ with $labels.app_kubernetes_io_instance }}{{
        $labels.namespace }}/{{ . }}{{ else }}{{ $labels.job }}{{ end }} is unhealthy: {{ $labels.code
        }}'
      description: It is running, but cannot serve its clients. `raftkv status` gives the details.
      runbook: docs/alerts.md#raftkvmemberunhealthy
  - alert: RaftKVNodeDown
    expr: ((up == 0 and on (job, instance) last_over_time(raftkv_term[1d])) or (up{pod!=""} == 0 and on
      (job, namespace, pod) last_over_time(raftkv_term[1d])) or (up == 0 and on (job, namespace, app_kubernetes_io_instance)
      count by (job, namespace, app_kubernetes_io_instance) (last_over_time(raftkv_term[1d])) < max by
      (job, namespace, app_kubernetes_io_instance) (raftkv_voters + raftkv_learners)))
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} of {{ with $labels.app_kubernetes_io_instance }}{{
        $labels.namespace }}/{{ . }}{{ else }}{{ $labels.job }}{{ end }} is down'
      description: Prometheus cannot scrape this node.
      runbook: docs/alerts.md#raftkvnodedown
  - alert: RaftKVQuorumFragile
    expr: max by (job, namespace, app_kubernetes_io_instance) (raftkv_fault_tolerance) < 1 and max by
      (job, namespace, app_kubernetes_io_instance) (raftkv_voters) > 2 unless on (job) label_join(raftkv_operator_cluster_condition{type="Progressing"}
      == 1 unless on (namespace, name) raftkv_operator_cluster_condition{type="Degraded"} == 1 unless
      on (job, instance) raftkv_operator_view_current == 0, "job", "/", "namespace", "name") unless on
      (namespace, app_kubernetes_io_instance) label_join(raftkv_operator_cluster_condition{type="Progressing"}
      == 1 unless on (namespace, name) raftkv_operator_cluster_condition{type="Degraded"} == 1 unless
      on (job, instance) raftkv_operator_view_current == 0, "app_kubernetes_io_instance", "", "name")
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} cannot tolerate another failure'
      description: Losing one more voter would stop a cluster that is sized to tolerate a failure.
      runbook: docs/alerts.md#raftkvquorumfragile
  - alert: RaftKVLeaderFlapping
    expr: max by (job, namespace, app_kubernetes_io_instance) (increase(raftkv_leader_changes_total[10m]))
      - (sum by (job, namespace, app_kubernetes_io_instance) ((clamp_max(changes(process_start_time_seconds[720s]),
      2) + (min_over_time(process_start_time_seconds[720s]) > bool time() - 720)) and on (job, instance)
      last_over_time(raftkv_term[1d])) or 0 * max by (job, namespace, app_kubernetes_io_instance) (increase(raftkv_leader_changes_total[10m])))
      >= 3
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} changed its leader {{ $value | humanize }} times in 10 minutes'
      description: That does not count restarts. Each change stops writes for about a second. The leaders'
        network, disk or CPU is too slow for the election timeout.
      runbook: docs/alerts.md#raftkvleaderflapping
  - alert: RaftKVFsyncSlow
    expr: histogram_quantile(0.99, sum by (job, namespace, app_kubernetes_io_instance, instance, pod,
      le) (rate(raftkv_wal_fsync_seconds_bucket[2m]))) > 0.5
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ or $labels.pod $labels.instance }} takes {{ $value | humanizeDuration }}
        for a write
      description: This is the 99th percentile of the log's fsync time. Every write waits for the disks
        of a quorum.
      runbook: docs/alerts.md#raftkvfsyncslow
  - alert: RaftKVPeerSlow
    expr: avg_over_time(raftkv_peer_rtt_seconds[2m]) > 0.15
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} waits {{ $value | humanizeDuration }} for responses
        from {{ $labels.peer }}'
      description: This is the mean heartbeat round trip over 2 minutes. It delays every write that needs
        this peer for its quorum, and is close to the election timeout.
      runbook: docs/alerts.md#raftkvpeerslow
  - alert: RaftKVProposalsFailing
    expr: sum by (job, namespace, app_kubernetes_io_instance) (rate(raftkv_proposals_failed_total[2m]))
      / (sum by (job, namespace, app_kubernetes_io_instance) (rate(raftkv_proposals_failed_total[2m]))
      + sum by (job, namespace, app_kubernetes_io_instance) (rate(raftkv_proposals_committed_total[2m])))
      > 0.05
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $value | humanizePercentage }} of the writes of {{ with $labels.app_kubernetes_io_instance
        }}{{ $labels.namespace }}/{{ . }}{{ else }}{{ $labels.job }}{{ end }} fail'
      description: This share of client writes was rejected or has an unknown outcome.
      runbook: docs/alerts.md#raftkvproposalsfailing
  - alert: RaftKVQuotaNearlyFull
    expr: max by (job, namespace, app_kubernetes_io_instance) (raftkv_logical_bytes / raftkv_quota_bytes)
      > 0.9
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} uses {{ $value | humanizePercentage }} of its quota'
      description: At the quota, every write that needs more space fails with 507.
      runbook: docs/alerts.md#raftkvquotanearlyfull
  - alert: RaftKVDiskNearlyFull
    expr: raftkv_problem{code="DiskNearlyFull"} == 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The volume of {{ or $labels.pod $labels.instance }} of {{ with $labels.app_kubernetes_io_instance
        }}{{ $labels.namespace }}/{{ . }}{{ else }}{{ $labels.job }}{{ end }} is nearly full
      description: A member without space stops taking writes, and counts as failed.
      runbook: docs/alerts.md#raftkvdisknearlyfull
  - alert: RaftKVIdempotencyFull
    expr: max by (job, namespace, app_kubernetes_io_instance) (raftkv_problem{code="IdempotencyFull"})
      == 1
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} has reached its limit on idempotency records'
      description: Writes with a new Idempotency-Key fail with 429 until older records expire.
      runbook: docs/alerts.md#raftkvidempotencyfull
  - alert: RaftKVLearnerStuck
    expr: max by (job, namespace, app_kubernetes_io_instance) (raftkv_learners) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: '{{ with $labels.app_kubernetes_io_instance }}{{ $labels.namespace }}/{{ . }}{{ else }}{{
        $labels.job }}{{ end }} has {{ $value }} learners that were not promoted'
      description: A learner holds data but does not vote. `raftkv status` says why it is not promoted.
      runbook: docs/alerts.md#raftkvlearnerstuck
  - alert: RaftKVHashMismatch
    expr: raftkv_hash_mismatch > 0
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} and a peer hold different data'
      description: 'Two replicas that applied the same entries differ: one of them serves wrong data.'
      runbook: docs/alerts.md#raftkvhashmismatch
  - alert: RaftKVEventLoopLag
    expr: histogram_quantile(0.99, sum by (job, namespace, app_kubernetes_io_instance, instance, pod,
      le) (rate(raftkv_event_loop_lag_seconds_bucket[2m]))) > 0.3
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} has an event loop lag of {{ $value | humanizeDuration
        }}'
      description: This is the 99th percentile of timer delay. At about one election timeout, the node
        loses its leadership.
      runbook: docs/alerts.md#raftkveventlooplag
  - alert: RaftKVSnapshotFailing
    expr: raftkv_snapshot_failing == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} cannot take a snapshot'
      description: Its Raft log grows until the volume is full. The node logs the reason.
      runbook: docs/alerts.md#raftkvsnapshotfailing
  - alert: RaftKVReloadFailing
    expr: raftkv_reload_failing == 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ or $labels.pod $labels.instance }} cannot reload its files ({{ $labels.files }})'
      description: Changed certificates or tokens could not be loaded. The node keeps using the old ones.
      runbook: docs/alerts.md#raftkvreloadfailing
  - alert: RaftKVCertificateExpiring
    expr: raftkv_certificate_expiring == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A certificate of {{ or $labels.pod $labels.instance }} ({{ $labels.use }}) expires soon
        or has expired
      description: New connections fail once it has expired. `raftkv status` shows its subject and date.
      runbook: docs/alerts.md#raftkvcertificateexpiring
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
      runbook: docs/alerts.md#raftkvreconcilestuck
  - alert: RaftKVClusterUnavailable
    expr: raftkv_operator_cluster_ready == 0 and raftkv_operator_cluster_replicas > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} is not Available{{ with printf "raftkv_operator_cluster_condition_reason{namespace=''%s'',name=''%s'',type=''Available''}"
        $labels.namespace $labels.name | query }}: {{ . | first | label "reason" }}{{ end }}'
      description: Clients are not served. The cluster's Available condition gives the details.
      runbook: docs/alerts.md#raftkvclusterunavailable
  - alert: RaftKVClusterDegraded
    expr: raftkv_operator_cluster_condition{type="Degraded"} == 1 unless on (namespace, name) (raftkv_operator_cluster_ready
      == 0 and raftkv_operator_cluster_replicas > 0)
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} is Degraded{{ with printf "raftkv_operator_cluster_condition_reason{namespace=''%s'',name=''%s'',type=''Degraded''}"
        $labels.namespace $labels.name | query }}: {{ . | first | label "reason" }}{{ end }}'
      description: The operator cannot repair this by itself. The Degraded condition gives the details.
      runbook: docs/alerts.md#raftkvclusterdegraded
  - alert: RaftKVClusterNotReady
    expr: raftkv_operator_cluster_condition{type="Ready"} == 0 unless on (namespace, name) (raftkv_operator_cluster_ready
      == 0 and raftkv_operator_cluster_replicas > 0 or raftkv_operator_cluster_condition{type="Degraded"}
      == 1 or raftkv_operator_cluster_condition{type="Paused"} == 1)
    for: 60m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} does not match its spec{{ with printf "raftkv_operator_cluster_condition_reason{namespace=''%s'',name=''%s'',type=''Ready''}"
        $labels.namespace $labels.name | query }}: {{ . | first | label "reason" }}{{ end }}'
      description: A change has not finished. `status.blockedBy` says what it waits for.
      runbook: docs/alerts.md#raftkvclusternotready
  - alert: RaftKVBackupOverdue
    expr: time() - raftkv_operator_backup_verified_timestamp_seconds > 2 * raftkv_operator_backup_interval_seconds
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.namespace }}/{{ $labels.name }} has no recent backup'
      description: Two consecutive backups were missed or failed their test restore. The cluster's BackedUp
        condition gives the reason.
      runbook: docs/alerts.md#raftkvbackupoverdue
  - alert: RaftKVArchiveGap
    expr: raftkv_operator_archive_gap_timestamp_seconds > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Continuous archiving of {{ $labels.namespace }}/{{ $labels.name }} has stalled
      description: Point-in-time recovery is not possible for this period. The cluster's BackedUp condition
        gives the start and the reason.
      runbook: docs/alerts.md#raftkvarchivegap
  - alert: RaftKVOperatorDown
    expr: max by (job) (last_over_time(raftkv_operator_reconcile_total[1d])) unless on (job) (up == 1
      and on (job, instance) (raftkv_operator_reconcile_total unless on (job, instance) raftkv_operator_view_current
      == 0)) unless on (job) min by (job) (raftkv_operator_standby) == 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The RaftKV operator is down, or cannot watch its clusters
      description: Clusters keep serving, but are not repaired or reconfigured.
      runbook: docs/alerts.md#raftkvoperatordown
