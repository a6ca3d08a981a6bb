# Each test lists every alert that has fired so far. The clusters `good` and `new` must stay silent throughout.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: lost quorum or all nodes down, but not a failover
    interval: 1m
    input_series:
      - { series: 'up{cluster="bad", job="berth"}', values: 1x5 }
      - { series: 'up{cluster="good", job="berth"}', values: 1x5 }
      - { series: 'up{cluster="dead", job="berth"}', values: 0x5 }
      - { series: 'berth_serving{cluster="bad", of="writes"}', values: 0x5 }
      - { series: 'berth_serving{cluster="good", of="writes"}', values: 1x4 0 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[5m]))
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="BerthNoWrites", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthNoWrites", cluster="dead"}', value: 1 }

  - name: stalled commits, a refused credential and a panic that has ended
    interval: 1m
    input_series:
      - { series: 'berth_condition{cluster="mtu", kind="COMMITS_STALLED"}', values: 1x3 }
      - { series: 'berth_condition{cluster="key", kind="HUB_CREDENTIAL_REFUSED"}', values: 1x3 }
      - { series: 'berth_condition{cluster="bug", kind="TASK_PANICKED"}', values: 1 stale }
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="BerthCommitsStalled", cluster="mtu"}', value: 1 }
          - { labels: '{alertname="BerthHubCredentialRefused", cluster="key"}', value: 1 }
          - { labels: '{alertname="BerthTaskPanicked", cluster="bug"}', value: 1 }

  - name: a lasting outage, but not a restart
    interval: 1m
    input_series:
      - { series: 'up{cluster="bad", job="berth-gateway"}', values: 0x11 }
      - { series: 'up{cluster="good", job="berth-gateway"}', values: 1x5 0x5 }
      - { series: 'berth_peer_reachable{cluster="cut"}', values: 0x11 }
      - { series: 'berth_peer_reachable{cluster="good"}', values: 1x11 }
      - { series: 'berth_serving{cluster="waiting", of="reads"}', values: 0x11 }
      - { series: 'berth_condition{cluster="stalled", kind="NODE_STALLED"}', values: 1x11 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[11m]))
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="BerthNodeDown", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthNodeDown", cluster="cut"}', value: 1 }
          - { labels: '{alertname="BerthNodeDown", cluster="stalled"}', value: 1 }
          - { labels: '{alertname="BerthNodeDown", cluster="waiting"}', value: 1 }

  - name: little space or steady growth, but not one import
    interval: 1m
    input_series:
      - { series: 'berth_disk_free_bytes{cluster="bad"}', values: 99x90 }
      - { series: 'berth_disk_free_bytes{cluster="good"}', values: 900x20 300x70 }
      - { series: 'berth_disk_needed_bytes{cluster="bad"}', values: 50x90 }
      - { series: 'berth_disk_needed_bytes{cluster="good"}', values: 50x90 }
      - { series: 'berth_disk_free_bytes{cluster="growing"}', values: 900-4x90 }
      - { series: 'berth_disk_needed_bytes{cluster="growing"}', values: 50x90 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[90m]))
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="BerthDiskFull", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthDiskFull", cluster="growing"}', value: 1 }

  - name: 5% of syncs are slow, but not 0.5%
    interval: 1m
    input_series:
      - { series: 'berth_log_sync_seconds_bucket{cluster="bad", le="0.05"}', values: 0+950x15 }
      - { series: 'berth_log_sync_seconds_bucket{cluster="good", le="0.05"}', values: 0+995x15 }
      - { series: 'berth_log_sync_seconds_bucket{cluster="bad", le="0.1"}', values: 0+1000x15 }
      - { series: 'berth_log_sync_seconds_bucket{cluster="good", le="0.1"}', values: 0+1000x15 }
      - { series: 'berth_log_sync_seconds_bucket{cluster="bad", le="+Inf"}', values: 0+1000x15 }
      - { series: 'berth_log_sync_seconds_bucket{cluster="good", le="+Inf"}', values: 0+1000x15 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BerthSlowDisk", cluster="bad"}', value: 1 }

  - name: four terms, but not a rolling upgrade
    interval: 1m
    input_series:
      - { series: 'berth_raft_term{cluster="bad"}', values: 7 8 9 10 11 11 }
      - { series: 'berth_raft_term{cluster="good"}', values: 7 0 8 9 10 10 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[5m]))
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="BerthElections", cluster="bad"}', value: 1 }

  - name: most nodes see an offset, but not just one
    interval: 1m
    input_series:
      - { series: 'berth_peer_clock_offset_seconds{cluster="bad", peer="n3", instance="n1"}', values: -600x6 }
      - { series: 'berth_peer_clock_offset_seconds{cluster="good", peer="n3", instance="n1"}', values: 600x6 }
      - { series: 'berth_peer_clock_offset_seconds{cluster="bad", peer="n3", instance="n2"}', values: -600x6 }
      - { series: 'berth_peer_clock_offset_seconds{cluster="good", peer="n3", instance="n2"}', values: 0.1x6 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[6m]))
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="BerthClockSkew", cluster="bad"}', value: 1 }

  - name: 2% unavailable, but not unknown devices
    interval: 1m
    input_series:
      - { series: 'rpc_server_call_duration_seconds_count{cluster="bad", job="berth", rpc_response_status_code="UNAVAILABLE"}', values: 0+20x10 }
      - { series: 'rpc_server_call_duration_seconds_count{cluster="good", job="berth", rpc_response_status_code="UNAVAILABLE"}', values: 0+5x10 }
      - { series: 'rpc_server_call_duration_seconds_count{cluster="bad", job="berth", rpc_response_status_code="NOT_FOUND"}', values: 0+980x10 }
      - { series: 'rpc_server_call_duration_seconds_count{cluster="good", job="berth", rpc_response_status_code="NOT_FOUND"}', values: 0+995x10 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BerthErrors", cluster="bad"}', value: 1 }

  - name: errors beside held writes, but not held writes alone
    interval: 1m
    input_series:
      - { series: 'rpc_server_call_duration_seconds_count{cluster="bad", job="berth", rpc_response_status_code="UNAVAILABLE"}', values: 0+520x10 }
      - { series: 'rpc_server_call_duration_seconds_count{cluster="good", job="berth", rpc_response_status_code="UNAVAILABLE"}', values: 0+500x10 }
      - { series: 'berth_doubted_writes_total{cluster="bad", job="berth", outcome="held"}', values: 0+500x10 }
      - { series: 'berth_doubted_writes_total{cluster="good", job="berth", outcome="held"}', values: 0+500x10 }
      - { series: 'berth_doubted_writes_total{cluster="bad", job="berth", outcome="passed"}', values: 0+480x10 }
      - { series: 'rpc_server_call_duration_seconds_count{cluster="bad", job="berth", rpc_response_status_code="OK"}', values: 0+480x10 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BerthErrors", cluster="bad"}', value: 1 }

  - name: lasting overload, but not one burst
    interval: 1m
    input_series:
      - { series: 'berth_rpc_shed_total{cluster="bad"}', values: 0+5x15 }
      - { series: 'berth_rpc_shed_total{cluster="good"}', values: 0 0 900x13 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BerthShedding", cluster="bad"}', value: 1 }

  - name: a repair before the first scrape, or lost entries
    interval: 1m
    input_series:
      - { series: 'berth_store_rebuilt_total{cluster="bad"}', values: 1 1 }
      - { series: 'berth_store_rebuilt_total{cluster="good"}', values: 0 0 }
      - { series: 'berth_store_fell_back_total{cluster="bad"}', values: 0 0 }
      - { series: 'berth_store_fell_back_total{cluster="good"}', values: 0 0 }
      - { series: 'berth_store_scrubs_damaged_total{cluster="bad"}', values: 0 0 }
      - { series: 'berth_store_scrubs_damaged_total{cluster="good"}', values: 0 0 }
      - { series: 'berth_condition{cluster="lost", kind="ENTRIES_LOST"}', values: 1 1 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[1m]))
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BerthDamage", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthDamage", cluster="lost"}', value: 1 }

  - name: a fork or a wrong replica at once, and a missing voter after the time for a replacement
    interval: 1m
    input_series:
      - { series: 'berth_condition{cluster="forked", kind="HISTORY_FORKED"}', values: _x10 3 }
      - { series: 'berth_condition{cluster="wrong", kind="REPLICAS_DIFFER"}', values: _x10 1 }
      - { series: 'berth_condition{cluster="bad", kind="TOO_FEW_VOTERS"}', values: 1x10 }
      - { series: 'berth_condition{cluster="good", kind="TOO_FEW_VOTERS"}', values: 1x8 stale }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BerthHistoryForked", cluster="forked"}', value: 1 }
          - { labels: '{alertname="BerthReplicasDiffer", cluster="wrong"}', value: 1 }
          - { labels: '{alertname="BerthTooFewVoters", cluster="bad"}', value: 1 }

  - name: new audit losses, but not old ones
    interval: 1m
    input_series:
      - { series: 'berth_audit_lost_total{cluster="bad", kind="change"}', values: 0 0 1 1 }
      - { series: 'berth_audit_lost_total{cluster="good", kind="change"}', values: 7 7 0 0 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[3m]))
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="BerthAuditLost", cluster="bad"}', value: 1 }

  - name: two missed backups, but not one
    interval: 1m
    input_series:
      - { series: 'berth_backup_age_seconds{cluster="bad"}', values: 7300+60x20 }
      - { series: 'berth_backup_age_seconds{cluster="good"}', values: 3700+60x20 }
      - { series: 'berth_backup_interval_seconds{cluster="bad"}', values: 3600x20 }
      - { series: 'berth_backup_interval_seconds{cluster="good"}', values: 3600x20 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="BerthBackupOverdue", cluster="bad"}', value: 1 }

  - name: reservations count
    interval: 1m
    input_series:
      - { series: 'berth_place_devices{cluster="bad"}', values: 80x6 }
      - { series: 'berth_place_devices{cluster="good"}', values: 80x6 }
      - { series: 'berth_place_reserved{cluster="bad"}', values: 11x6 }
      - { series: 'berth_place_reserved{cluster="good"}', values: 10x6 }
      - { series: 'berth_place_capacity{cluster="bad"}', values: 100x6 }
      - { series: 'berth_place_capacity{cluster="good"}', values: 100x6 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[6m]))
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="BerthPlaceFull", cluster="bad"}', value: 1 }

  - name: steady growth, but not one import
    interval: 5m
    input_series:
      - { series: 'berth_place_devices{cluster="bad"}', values: 0+1x84 }
      - { series: 'berth_place_devices{cluster="good"}', values: 0x3 800x80 }
      - { series: 'berth_place_capacity{cluster="bad"}', values: 1000x84 }
      - { series: 'berth_place_capacity{cluster="good"}', values: 1000x84 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[7h]))
        eval_time: 7h
        exp_samples:
          - { labels: '{alertname="BerthPlaceFull", cluster="bad"}', value: 1 }

  - name: 80% of a limit, but not 79%
    interval: 1m
    input_series:
      - { series: 'berth_limit_used_ratio{cluster="bad", limit="open_migrations"}', values: 0.8x6 }
      - { series: 'berth_limit_used_ratio{cluster="bad", limit="hubs"}', values: 0.1x6 }
      - { series: 'berth_limit_used_ratio{cluster="good", limit="open_migrations"}', values: 0.79x6 }
    promql_expr_test:
      - expr: count by (alertname, cluster, limit) (last_over_time(ALERTS{alertstate="firing"}[6m]))
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="BerthLimitNear", cluster="bad", limit="open_migrations"}', value: 1 }

  - name: blocked across an election, but not briefly
    interval: 1m
    input_series:
      - { series: 'berth_blocked_migrations{cluster="bad", instance="a"}', values: 1x7 0x8 }
      - { series: 'berth_blocked_migrations{cluster="bad", instance="b"}', values: 0x7 1x8 }
      - { series: 'berth_blocked_migrations{cluster="brief", instance="a"}', values: 1x13 0x2 }
      - { series: 'berth_blocked_migrations{cluster="good", instance="a"}', values: 0x16 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[16m]))
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="BerthMigrationBlocked", cluster="bad"}', value: 1 }

  - name: paused or idle, but not slow or new
    interval: 1m
    input_series:
      - { series: 'berth_migration_members{cluster="bad", phase="MOVING", member="settled"}', values: 5x70 }
      - { series: 'berth_migration_members{cluster="good", phase="MOVING", member="settled"}', values: 5x40 6x30 }
      - { series: 'berth_migration_members{cluster="new", phase="MOVING", member="settled"}', values: _x30 0x40 }
      - { series: 'berth_migration_members{cluster="paused", phase="PAUSED"}', values: 5x70 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[70m]))
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="BerthMigrationStuck", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthMigrationStuck", cluster="paused"}', value: 1 }

  - name: settling with pending members, but not waiting for completion
    interval: 1m
    input_series:
      - { series: 'berth_migration_members{cluster="bad", phase="SETTLING", member="arrived"}', values: 5x70 }
      - { series: 'berth_migration_members{cluster="good", phase="SETTLING", member="arrived"}', values: 0x70 }
      - { series: 'berth_migration_members{cluster="good", phase="SETTLING", member="settled"}', values: 5x70 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[70m]))
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="BerthMigrationStuck", cluster="bad"}', value: 1 }

  - name: unconfirmed after the grace period
    interval: 1m
    input_series:
      - { series: 'berth_migration_members{cluster="bad", migration="1", member="arrived"}', values: 91x3 }
      - { series: 'berth_migration_members{cluster="bad", migration="2", member="arrived"}', values: 0x3 }
      - { series: 'berth_condition{cluster="bad", kind="MIGRATION_UNCONFIRMED"}', values: 1x3 }
      - { series: 'berth_migration_members{cluster="new", migration="1", member="arrived"}', values: 91x3 }
    promql_expr_test:
      - expr: count by (alertname, cluster, migration) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="BerthMigrationUnconfirmed", cluster="bad", migration="1"}', value: 1 }

  - name: unreachable and disabled devices
    interval: 1m
    input_series:
      - { series: 'berth_unreachable_devices{cluster="away"}', values: 18x3 }
      - { series: 'berth_condition{cluster="away", kind="DEVICES_UNREACHABLE"}', values: 1x3 }
      - { series: 'berth_unreachable_devices{cluster="good"}', values: 0x3 }
      - { series: 'berth_condition{cluster="disabled", kind="DEVICES_DISABLED"}', values: 1x3 }
      - { series: 'berth_condition{cluster="dead", kind="HUB_DOWN"}', values: 1x3 }
      - { series: 'berth_condition{cluster="emptied", kind="HUB_EMPTIED"}', values: 1x3 }
      - { series: 'berth_condition{cluster="dps", kind="DPS_DOWN"}', values: 1x3 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="BerthDevicesUnreachable", cluster="away"}', value: 1 }
          - { labels: '{alertname="BerthDevicesDisabled", cluster="disabled"}', value: 1 }
          - { labels: '{alertname="BerthHubDown", cluster="dead"}', value: 1 }
          - { labels: '{alertname="BerthHubEmptied", cluster="emptied"}', value: 1 }
          - { labels: '{alertname="BerthDpsDown", cluster="dps"}', value: 1 }

  - name: classes add up
    interval: 1m
    input_series:
      - { series: 'berth_reconcile_drift{cluster="bad", class="PENDING"}', values: 6x61 }
      - { series: 'berth_reconcile_drift{cluster="good", class="PENDING"}', values: 4x61 }
      - { series: 'berth_reconcile_drift{cluster="bad", class="MOVED"}', values: 6x61 }
      - { series: 'berth_reconcile_drift{cluster="good", class="MOVED"}', values: 4x61 }
      - { series: 'berth_store_devices{cluster="bad"}', values: 10000x61 }
      - { series: 'berth_store_devices{cluster="good"}', values: 10000x61 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[61m]))
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="BerthDrift", cluster="bad"}', value: 1 }

  - name: an old sweep or none, but not a former leader
    interval: 1m
    input_series:
      - { series: 'berth_reconcile_sweep_age_seconds{cluster="bad", of="all", instance="n1"}', values: 300000x1 }
      - { series: 'berth_reconcile_sweep_age_seconds{cluster="good", of="all", instance="n1"}', values: 300000x1 }
      - { series: 'berth_reconcile_sweep_age_seconds{cluster="good", of="all", instance="n2"}', values: 60 stale }
      - { series: 'process_start_time_seconds{cluster="never", job="berth"}', values: -300000x1 }
      - { series: 'process_start_time_seconds{cluster="good", job="berth"}', values: -300000x1 }
      - { series: 'process_start_time_seconds{cluster="new", job="berth"}', values: 0x1 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[1m]))
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BerthSweepOverdue", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthSweepOverdue", cluster="never"}', value: 1 }

  - name: 2% refused, but not 0.5%
    interval: 1m
    input_series:
      - { series: 'berth_hook_allocations_total{cluster="bad", outcome="no_room"}', values: 0+20x15 }
      - { series: 'berth_hook_allocations_total{cluster="good", outcome="no_room"}', values: 0+5x15 }
      - { series: 'berth_hook_allocations_total{cluster="bad", outcome="held"}', values: 0+980x15 }
      - { series: 'berth_hook_allocations_total{cluster="good", outcome="held"}', values: 0+995x15 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BerthRegistrationsFail", cluster="bad"}', value: 1 }

  - name: lasting failures of a gateway, but no short outage, rare error or sleeping device
    interval: 1m
    input_series:
      - { series: 'berth_gateway_failures_total{cluster="key", cause="hub_credential"}', values: 0+1x15 }
      - { series: 'berth_gateway_failures_total{cluster="role", cause="directory_refused"}', values: 0+1x15 }
      - { series: 'berth_gateway_failures_total{cluster="dead", cause="hub_unreachable"}', values: 0+20x15 }
      - { series: 'berth_gateway_messages_total{cluster="dead", outcome="accepted"}', values: 0+1000x15 }
      - { series: 'berth_gateway_failures_total{cluster="good", cause="directory_unavailable"}', values: 0+100x7 700x7 }
      - { series: 'berth_gateway_failures_total{cluster="good", cause="hub_unreachable"}', values: 0+5x15 }
      - { series: 'berth_gateway_call_duration_seconds_count{cluster="good", status="404"}', values: 0+1000x15 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BerthGatewayFails", cluster="key"}', value: 1 }
          - { labels: '{alertname="BerthGatewayFails", cluster="role"}', value: 1 }
          - { labels: '{alertname="BerthGatewayFails", cluster="dead"}', value: 1 }

  - name: a short history, but no other condition
    interval: 1m
    input_series:
      - { series: 'berth_condition{cluster="bad", kind="HISTORY_SHORT"}', values: 1 1 }
      - { series: 'berth_condition{cluster="good", kind="AZURE_HOLD"}', values: 1 1 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[1m]))
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BerthHistoryShort", cluster="bad"}', value: 1 }

  - name: a client certificate that is overdue or has expired, but no short-lived one
    interval: 1m
    input_series:
      - { series: 'berth_certificate_expiry_seconds{cluster="overdue", of="client"}', values: 2505600x1 }
      - { series: 'berth_certificate_warning_seconds{cluster="overdue", of="client"}', values: 2592000x1 }
      - { series: 'berth_certificate_expiry_seconds{cluster="week", of="client"}', values: 500000x1 }
      - { series: 'berth_certificate_warning_seconds{cluster="week", of="client"}', values: 0x1 }
      - { series: 'berth_certificate_expiry_seconds{cluster="hour", of="client"}', values: 600x1 }
      - { series: 'berth_certificate_warning_seconds{cluster="hour", of="client"}', values: 0x1 }
      - { series: 'berth_certificate_expiry_seconds{cluster="expired", of="client"}', values: -5x1 }
      - { series: 'berth_certificate_warning_seconds{cluster="expired", of="client"}', values: 0x1 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[1m]))
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BerthCertificateExpires", cluster="overdue"}', value: 1 }
          - { labels: '{alertname="BerthCertificateExpires", cluster="expired"}', value: 1 }

  - name: 29 days or expired, but not 31 days
    interval: 1m
    input_series:
      - { series: 'berth_certificate_expiry_seconds{cluster="bad"}', values: 2505600x1 }
      - { series: 'berth_certificate_expiry_seconds{cluster="good"}', values: 2678400x1 }
      - { series: 'berth_certificate_expiry_seconds{cluster="expired"}', values: -5x1 }
    promql_expr_test:
      - expr: count by (alertname, cluster) (last_over_time(ALERTS{alertstate="firing"}[1m]))
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BerthCertificateExpires", cluster="bad"}', value: 1 }
          - { labels: '{alertname="BerthCertificateExpires", cluster="expired"}', value: 1 }
