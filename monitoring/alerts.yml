# Alerts for Prometheus. Each names its federation, its run if it has one, and the section of
# docs/monitoring.md that explains it.
groups:
  - name: fluffle
    rules:
      # A dead process has no metrics, so this rule uses the last ones that it had.
      - alert: FluffleAggregatorIsGone
        expr: >-
          max by (federation) (last_over_time(fluffle_run_seen_timestamp_seconds{over="false"}[14d]))
          unless (
            max by (federation) (last_over_time(fluffle_run_seen_timestamp_seconds{over="true"}[14d]))
            >= max by (federation) (last_over_time(fluffle_run_seen_timestamp_seconds{over="false"}[14d]))
          )
          unless max by (federation) (fluffle_service_info{role="aggregator"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the aggregator of federation {{ $labels.federation }} is gone, and its run is not finished"
          runbook: docs/monitoring.md#the-aggregator-is-gone

      - alert: FluffleNobodyLeads
        expr: >-
          max by (federation)
          (fluffle_aggregator_leads * on (instance) group_left (federation) fluffle_service_info) == 0
          unless max by (federation)
          (fluffle_run_finished * on (instance) group_left (federation) fluffle_run_info) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "federation {{ $labels.federation }} has no active aggregator"
          runbook: docs/monitoring.md#nobody-leads

      - alert: FluffleRunStandsStill
        expr: >-
          (changes(fluffle_global_version[1h]) == 0 and fluffle_global_version offset 1h
          and fluffle_aggregator_leads == 1 unless fluffle_run_finished == 1
          unless fluffle_run_rests == 1)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "run {{ $labels.run_id }} of {{ $labels.federation }} has made no version for an hour"
          runbook: docs/monitoring.md#a-run-stands-still

      - alert: FluffleNoWorker
        expr: >-
          (fluffle_connected_workers == 0 and fluffle_in_flight_clients > 0
          and fluffle_aggregator_leads == 1 unless fluffle_run_finished == 1)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "run {{ $labels.run_id }} of {{ $labels.federation }} has no worker"
          runbook: docs/monitoring.md#no-worker

      - alert: FluffleAccuracyFalls
        expr: >-
          max_over_time((fluffle_validation_accuracy_ratio
          * on (instance) group_left (run_id, federation) fluffle_run_info)[1d:30m])
          - on (instance, run_id, federation) (fluffle_validation_accuracy_ratio
          * on (instance) group_left (run_id, federation) fluffle_run_info) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the accuracy of run {{ $labels.run_id }} of {{ $labels.federation }} has fallen by more than 10 points within a day"
          runbook: docs/monitoring.md#the-accuracy-falls

      - alert: FluffleRejects
        expr: >-
          sum by (instance, reason)
          (increase(fluffle_updates_rejected_total{reason!~"late|too_stale|superseded|repeated|in_buffer|too_soon"}[10m]))
          * on (instance) group_left (run_id, federation) fluffle_run_info > 10
        labels: {severity: warning}
        annotations:
          summary: "run {{ $labels.run_id }} of {{ $labels.federation }} rejects messages: {{ $labels.reason }}"
          runbook: docs/monitoring.md#messages-are-rejected

      - alert: FluffleTrainingsFail
        expr: >-
          (increase(fluffle_training_failures_total[10m]) > 3
          or increase(fluffle_training_failures_total[10m]) > 1.5
          and increase(fluffle_updates_counted_total[10m]) == 0)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        labels: {severity: warning}
        annotations:
          summary: "trainings fail in run {{ $labels.run_id }} of {{ $labels.federation }}"
          runbook: docs/monitoring.md#trainings-fail

      - alert: FluffleSiteIsSilent
        expr: >-
          (time() - fluffle_site_last_seen_timestamp_seconds > 86400
          unless on (instance) fluffle_run_finished == 1)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        labels: {severity: info}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} has sent nothing for a day"
          runbook: docs/monitoring.md#a-site-is-silent

      - alert: FluffleSiteCannotRead
        expr: >-
          (fluffle_site_unreadable == 1 or delta(fluffle_site_bad_rows[6h]) > 0)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} cannot read new rows"
          runbook: docs/monitoring.md#a-site-cannot-read-its-rows

      - alert: FluffleSiteHasNoNewRows
        expr: >-
          (time() - fluffle_site_rows_changed_timestamp_seconds > 7 * 86400)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        labels: {severity: info}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} has had no new rows for a week"
          runbook: docs/monitoring.md#a-site-has-no-new-rows

      - alert: FluffleSiteHasUnknownCategories
        expr: >-
          (delta(fluffle_site_unknown_categories[6h]) > 0)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} has new rows with unknown categories"
          runbook: docs/monitoring.md#a-site-has-unknown-categories

      - alert: FluffleSiteKeepsAnOldModel
        expr: >-
          (fluffle_site_version_in_use < fluffle_site_base_version - 10
          or fluffle_site_version_in_use == -1)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} does not use the new versions"
          runbook: docs/monitoring.md#a-site-keeps-an-old-model

      - alert: FluffleSiteNeverJoined
        expr: >-
          (fluffle_site_updates_counted_total == 0
          unless on (instance, site) fluffle_site_last_seen_timestamp_seconds
          unless on (instance) fluffle_run_finished == 1
          unless on (instance) fluffle_aggregator_leads == 0)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} of {{ $labels.federation }} has not joined run {{ $labels.run_id }}"
          runbook: docs/monitoring.md#a-site-never-joined

      - alert: FluffleSiteIsFar
        expr: >-
          (fluffle_site_far == 1 unless on (instance) fluffle_run_finished == 1)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the model of {{ $labels.federation }} is much worse at site {{ $labels.site }} than at the others"
          runbook: docs/monitoring.md#a-site-is-far-from-the-others

      - alert: FluffleSiteIsRejected
        expr: >-
          (increase(fluffle_site_rejected_total[1d]) > 3
          and increase(fluffle_site_rejected_total[1d]) > increase(fluffle_site_updates_counted_total[1d]))
          * on (instance) group_left (run_id, federation) fluffle_run_info
        labels: {severity: warning}
        annotations:
          summary: "most updates of site {{ $labels.site }} of {{ $labels.federation }} are rejected"
          runbook: docs/monitoring.md#a-site-is-mostly-rejected

      - alert: FluffleDiskFills
        expr: >-
          (predict_linear(fluffle_disk_free_bytes[6h], 86400) < 0)
          * on (instance) group_left (run_id, federation) fluffle_run_info
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the disk of run {{ $labels.run_id }} of {{ $labels.federation }} will be full within a day"
          runbook: docs/monitoring.md#the-disk-fills

      - alert: FluffleAggregatorIsBusy
        expr: >-
          sum by (instance) (rate(fluffle_stage_seconds_sum[10m]))
          * on (instance) group_left (run_id, federation) fluffle_run_info > 0.7
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "the aggregator of {{ $labels.federation }} limits the speed of run {{ $labels.run_id }}"
          runbook: docs/monitoring.md#the-aggregator-is-busy

      - alert: FluffleUpdatesWait
        expr: >-
          sum by (queue) (rabbitmq_detailed_queue_messages_ready{queue=~".+[.]updates"}) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "more than 1,000 updates are waiting in {{ $labels.queue }}"
          runbook: docs/monitoring.md#updates-wait
