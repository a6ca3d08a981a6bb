# Prometheus alert rules. docs/reference/runbooks.md has a runbook under the name of each alert.
# Test changes with `promtool test rules alerts.test.yaml`.
groups:
  - name: berth
    rules:
      - alert: BerthNoWrites
        expr: count by (cluster) (up{job="berth"}) unless on (cluster) berth_serving{of="writes"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node accepts writes."
          description: "Run `berth cluster status`. Start the missing voters, or free disk space."

      - alert: BerthCommitsStalled
        expr: max by (cluster) (berth_condition{kind="COMMITS_STALLED"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "The leader has a quorum, but its writes do not commit."
          description: "Check the MTU between the nodes, and their disks. `berth cluster transfer` tries another leader."

      - alert: BerthTaskPanicked
        expr: max by (cluster) (max_over_time(berth_condition{kind="TASK_PANICKED"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A task of a node has panicked."
          description: "Run `berth cluster status` to see the node and the task. Report the bug with that node's log."

      - alert: BerthNodeDown
        expr: up{job=~"berth|berth-gateway"} == 0 or berth_serving{of="reads"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down or does not serve."
          description: "Read its log, then start or replace it. With three voters, one more failure stops writes."

      - alert: BerthNodeDown
        expr: min by (cluster, peer) (berth_peer_reachable) == 0
        for: 10m
        labels: { severity: warning, cause: unreachable }
        annotations:
          summary: "Other nodes cannot reach {{ $labels.peer }}."
          description: "Start the node, or repair the network between the peer ports."

      - alert: BerthNodeDown
        expr: max by (cluster) (berth_condition{kind="NODE_STALLED"}) > 0
        for: 1m
        labels: { severity: warning, cause: stalled }
        annotations:
          summary: "A node takes part in Raft, but serves no clients."
          description: "Run `berth cluster status` to find the node. Check its mounts and its disk, then restart it."

      - alert: BerthTooFewVoters
        expr: group by (cluster) (berth_condition{kind="TOO_FEW_VOTERS"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has too few voters, and tolerates fewer failures than it should."
          description: "Run `berth cluster status`. Promote a learner, or add a node."

      - alert: BerthHistoryForked
        expr: group by (cluster) (berth_condition{kind="HISTORY_FORKED"})
        labels: { severity: critical }
        annotations:
          summary: "Nodes have committed different histories and have stopped serving."
          description: "Keep every data directory, and compare the histories as the runbook describes."

      - alert: BerthReplicasDiffer
        expr: group by (cluster) (berth_condition{kind="REPLICAS_DIFFER"})
        labels: { severity: critical }
        annotations:
          summary: "Nodes have different data at the same log index."
          description: "Keep every data directory, and compare the replicas as the runbook describes."

      # Writes need 5% of the disk or twice the data, whichever is more. This rule therefore fires at 10% or earlier.
      - alert: BerthDiskFull
        expr: berth_disk_free_bytes < 2 * berth_disk_needed_bytes
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          description: "Enlarge the volume, or delete files outside the data directory."

      # A forecast waits as long as its window, so that a single import does not trigger it.
      - alert: BerthDiskFull
        expr: predict_linear(berth_disk_free_bytes[1h], 4 * 3600) < berth_disk_needed_bytes
        for: 1h
        labels: { severity: critical, cause: forecast }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours."
          description: "Find what is growing, or enlarge the volume."

      - alert: BerthSlowDisk
        expr: histogram_quantile(0.99, rate(berth_log_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1% of the log syncs on {{ $labels.instance }} take over 50 ms."
          description: "Move other workloads off the disk, or use a faster one."

      # A rolling upgrade of three nodes causes up to three elections. A starting node reports term 0.
      - alert: BerthElections
        expr: max by (cluster) (berth_raft_term - min_over_time((berth_raft_term > 0)[15m:1m])) >= 4
        labels: { severity: warning }
        annotations:
          summary: "The cluster held {{ $value }} elections in 15 minutes."
          description: "Look for restarts, CPU throttling, slow disks and packet loss."

      - alert: BerthClockSkew
        expr: |
          count by (cluster, peer) (abs(berth_peer_clock_offset_seconds) > 2)
          > count by (cluster, peer) (berth_peer_clock_offset_seconds) / 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.peer }} differs from most other clocks by more than 2 s."
          description: "Repair the time synchronization on its machine."

      - alert: BerthErrors
        expr: |
          sum by (cluster) (
            rate(rpc_server_call_duration_seconds_count{job="berth",
              rpc_response_status_code=~"UNAVAILABLE|INTERNAL|DATA_LOSS|DEADLINE_EXCEEDED"}[5m])
            or -rate(berth_doubted_writes_total{job="berth", outcome="held"}[5m])
          )
          / sum by (cluster) (rate(rpc_server_call_duration_seconds_count{job="berth"}[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Nodes fail {{ $value | humanizePercentage }} of calls."
          description: "Run `berth cluster status`, and find the failing method on the dashboard."

      - alert: BerthShedding
        expr: rate(berth_rpc_shed_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects calls of class {{ $labels.class }} because of load."
          description: "Reduce the load, or raise that limit in [limits]."

      # The counters can be 1 at the first scrape, which increase() would miss.
      - alert: BerthDamage
        expr: |
          berth_store_fell_back_total + berth_store_rebuilt_total + berth_store_scrubs_damaged_total > 0
          or berth_condition{kind="ENTRIES_LOST"}
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found damaged or lost data."
          description: "Run `berth cluster digest --recount`, and check the disk."

      - alert: BerthAuditLost
        expr: increase(berth_audit_lost_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost audit lines of kind {{ $labels.kind }}."
          description: "Search the node's log for `audit lines were lost`, and check the disk of `audit_file`."

      - alert: BerthBackupOverdue
        expr: min by (cluster) (berth_backup_age_seconds) > 2 * max by (cluster) (berth_backup_interval_seconds)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No scheduled backup has succeeded for two intervals."
          description: "Run `berth cluster status` on the leader to see the last error."

      - alert: BerthPlaceFull
        expr: max by (cluster, kind, place) ((berth_place_devices + berth_place_reserved) / berth_place_capacity) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.place }} is {{ $value | humanizePercentage }} full."
          description: "Move devices with `berth migrate create`, or raise its hard capacity."

      - alert: BerthPlaceFull
        expr: |
          predict_linear(max by (cluster, kind, place) (berth_place_devices)[6h:15m], 7 * 86400)
          > max by (cluster, kind, place) (berth_place_capacity)
        for: 6h
        labels: { severity: warning, cause: forecast }
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.place }} will be full within seven days."
          description: "Add a hub, or raise the hard capacity."

      - alert: BerthLimitNear
        expr: max by (cluster, limit) (berth_limit_used_ratio) >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The count {{ $labels.limit }} is at {{ $value | humanizePercentage }} of its limit."
          description: "Run `berth cluster status` to see the fix."

      - alert: BerthMigrationBlocked
        expr: max by (cluster) (berth_blocked_migrations) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A migration cannot proceed until an operator acts."
          description: "Run `berth status` to see the migration and the cause."

      - alert: BerthMigrationStuck
        expr: group by (cluster, migration, phase) (berth_migration_members{phase="PAUSED"})
        for: 1h
        labels: { severity: warning, cause: paused }
        annotations:
          summary: "Migration {{ $labels.migration }} has been paused for an hour."
          description: "Run `berth migrate status {{ $labels.migration }}`, then resume it or roll it back."

      - alert: BerthMigrationStuck
        expr: |
          max by (cluster, migration, phase) (
            changes(berth_migration_members{phase=~"MOVING|SETTLING|ROLLING_BACK", member=~"arrived|settled|ended"}[1h])
          ) == 0
          and on (cluster, migration, phase) (berth_migration_members and berth_migration_members offset 1h)
          unless on (cluster, migration, phase) max by (cluster, migration, phase) (
            berth_migration_members{phase="SETTLING", member=~"staged|instructed|arrived"}
          ) == 0
        labels: { severity: warning }
        annotations:
          summary: "Migration {{ $labels.migration }} has moved no device for an hour."
          description: "Run `berth migrate status {{ $labels.migration }}` to see what it waits for."

      - alert: BerthMigrationUnconfirmed
        expr: |
          max by (cluster, migration) (berth_migration_members{member="arrived"}) > 0
          and on (cluster) berth_condition{kind="MIGRATION_UNCONFIRMED"}
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Migration {{ $labels.migration }} has switched {{ $value }} devices that Azure has not seen at their target."
          description: "Calls to them fail. Run `berth migrate status {{ $labels.migration }}` to see why."

      - alert: BerthDevicesUnreachable
        expr: |
          max by (cluster) (berth_unreachable_devices) > 0
          and on (cluster) berth_condition{kind="DEVICES_UNREACHABLE"}
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Azure has not seen {{ $value }} devices at the hub that lookups return."
          description: "Calls to them fail. Run `berth status` to see the migration or the drift that counts them."

      - alert: BerthHubDown
        expr: max by (cluster) (berth_condition{kind="HUB_DOWN"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A hub with devices is down, or the leader cannot reach it."
          description: "Run `berth status` to see the hub and the cause."

      - alert: BerthHubEmptied
        expr: max by (cluster) (berth_condition{kind="HUB_EMPTIED"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A hub has lost most of its identities."
          description: "Run `berth status` to see the hub."

      - alert: BerthHubCredentialRefused
        expr: max by (cluster) (berth_condition{kind="HUB_CREDENTIAL_REFUSED"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "A hub refuses Berth's credential, or the leader cannot read it."
          description: "Run `berth doctor` to see the hub and the cause."

      - alert: BerthDpsDown
        expr: max by (cluster) (berth_condition{kind="DPS_DOWN"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "A DPS instance keeps failing, or refuses Berth's credential."
          description: "Run `berth doctor` to see the cause."

      - alert: BerthDevicesDisabled
        expr: max by (cluster) (berth_condition{kind="DEVICES_DISABLED"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disconnect nudge may have left devices disabled."
          description: "They cannot connect. Run `berth status` to see the hub and the cause."

      - alert: BerthDrift
        expr: max by (cluster) (sum without (class) (berth_reconcile_drift)) / max by (cluster) (berth_store_devices) > 0.001
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Azure disagrees about {{ $value | humanizePercentage }} of the devices."
          description: "Run `berth reconcile drift`, then resolve each class."

      # A restart discards the age, so the rule reads the last day. Remove the rule if you do not run sweeps.
      - alert: BerthSweepOverdue
        expr: |
          min by (cluster) (min_over_time(berth_reconcile_sweep_age_seconds{of="all"}[1d])) > 2 * 86400
          or min by (cluster) (time() - process_start_time_seconds{job="berth"}) > 3 * 86400
            unless on (cluster) last_over_time(berth_reconcile_sweep_age_seconds{of="all"}[1d])
        labels: { severity: warning }
        annotations:
          summary: "No full sweep has completed for three days."
          description: "Run `berth reconcile sweep --watch`, and fix the problems that it lists."

      - alert: BerthRegistrationsFail
        expr: |
          sum by (cluster) (rate(berth_hook_allocations_total{outcome!~"held|placed"}[5m]))
          / sum by (cluster) (rate(berth_hook_allocations_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The allocation hook refuses {{ $value | humanizePercentage }} of registrations."
          description: "Find the outcome on the dashboard, and the reason in the log."

      # A busy gateway always sees a few errors of hubs, so those must exceed one for each hundred calls.
      - alert: BerthGatewayFails
        expr: |
          sum by (cluster, cause) (rate(berth_gateway_failures_total{cause!="hub_unreachable"}[2m])) > 0
          or sum by (cluster, cause) (rate(berth_gateway_failures_total{cause="hub_unreachable"}[2m]))
            > on (cluster) group_left sum by (cluster) (
              rate(berth_gateway_call_duration_seconds_count[2m]) or rate(berth_gateway_messages_total[2m])) / 100
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The gateway's requests have failed for ten minutes, with the cause {{ $labels.cause }}."
          description: "Read the gateway's log, and run `berth doctor`."

      - alert: BerthHistoryShort
        expr: max by (cluster) (berth_condition{kind="HISTORY_SHORT"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The history of {{ $labels.cluster }} is full and covers less than `store.history_warn_hours`."
          description: "Older changes cannot be undone. Check the audit log for unexpected writes, or raise `store.history_mib`."

      # Each service also exports when a certificate is overdue. A short-lived client certificate never is.
      - alert: BerthCertificateExpires
        expr: |
          berth_certificate_expiry_seconds < 30 * 86400 >= 3 * 86400
          unless berth_certificate_expiry_seconds >= berth_certificate_warning_seconds
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days."
          description: "Replace the certificate and key files. Berth reloads them within a minute."

      - alert: BerthCertificateExpires
        expr: |
          berth_certificate_expiry_seconds < 3 * 86400
          unless berth_certificate_expiry_seconds >= berth_certificate_warning_seconds
        labels: { severity: critical }
        annotations:
          summary: "The certificate of {{ $labels.instance }} has expired or expires within three days."
          description: "Replace the certificate and key files. Berth reloads them within a minute."
