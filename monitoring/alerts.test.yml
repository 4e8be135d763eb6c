# For each alert, one case that raises it and one that does not:
#   promtool test rules monitoring/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: two aggregators stand by and none leads; in the other federation one of two does
    interval: 1m
    input_series:
      - {series: 'fluffle_service_info{instance="a:1", federation="lab", role="aggregator"}', values: 1x20}
      - {series: 'fluffle_service_info{instance="b:1", federation="lab", role="aggregator"}', values: 1x20}
      - {series: 'fluffle_aggregator_leads{instance="a:1"}', values: 0x20}
      - {series: 'fluffle_aggregator_leads{instance="b:1"}', values: 0x9 1x10}
      - {series: 'fluffle_service_info{instance="c:1", federation="well", role="aggregator"}', values: 1x20}
      - {series: 'fluffle_service_info{instance="d:1", federation="well", role="aggregator"}', values: 1x20}
      - {series: 'fluffle_aggregator_leads{instance="c:1"}', values: 1x20}
      - {series: 'fluffle_aggregator_leads{instance="d:1"}', values: 0x20}
    alert_rule_test:
      - {eval_time: 1m, alertname: FluffleNobodyLeads}
      - eval_time: 5m
        alertname: FluffleNobodyLeads
        exp_alerts:
          - exp_labels: {severity: critical, federation: lab}
            exp_annotations:
              summary: federation lab has no active aggregator
              runbook: docs/monitoring.md#nobody-leads
      - {eval_time: 15m, alertname: FluffleNobodyLeads}

  - name: a run is over, and its aggregator stays (Kubernetes), started again or not
    interval: 1m
    input_series:
      - {series: 'fluffle_service_info{instance="a:1", federation="lab", role="aggregator"}', values: 1x40}
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="over"}', values: 1x40}
      - {series: 'fluffle_run_finished{instance="a:1"}', values: 1x40}
      - {series: 'fluffle_global_version{instance="a:1"}', values: 9x40}
      - {series: 'fluffle_aggregator_leads{instance="a:1"}', values: 1x19 0x20}
      - {series: 'fluffle_site_last_seen_timestamp_seconds{instance="a:1", site="home"}', values: -200000x40}
    alert_rule_test:
      - {eval_time: 15m, alertname: FluffleRunStandsStill}
      - {eval_time: 30m, alertname: FluffleNobodyLeads}
      - {eval_time: 30m, alertname: FluffleSiteIsSilent}

  - name: one run stands still while it is led, one moves, one is over, one rests
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="still"}', values: 1x120}
      - {series: 'fluffle_global_version{instance="a:1"}', values: 7x120}
      - {series: 'fluffle_aggregator_leads{instance="a:1"}', values: 1x120}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="moves"}', values: 1x120}
      - {series: 'fluffle_global_version{instance="b:1"}', values: 0+0.1x120}
      - {series: 'fluffle_aggregator_leads{instance="b:1"}', values: 1x120}
      - {series: 'fluffle_run_info{instance="c:1", federation="lab", run_id="over"}', values: 1x120}
      - {series: 'fluffle_global_version{instance="c:1"}', values: 9x120}
      - {series: 'fluffle_aggregator_leads{instance="c:1"}', values: 0x120}
      - {series: 'fluffle_run_info{instance="d:1", federation="lab", run_id="rests"}', values: 1x120}
      - {series: 'fluffle_global_version{instance="d:1"}', values: 7x120}
      - {series: 'fluffle_aggregator_leads{instance="d:1"}', values: 1x120}
      - {series: 'fluffle_run_rests{instance="d:1"}', values: 1x120}
    alert_rule_test:
      - {eval_time: 30m, alertname: FluffleRunStandsStill} # its aggregator started half an hour ago
      - eval_time: 110m
        alertname: FluffleRunStandsStill
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: still}
            exp_annotations:
              summary: run still of lab has made no version for an hour
              runbook: docs/monitoring.md#a-run-stands-still

  - name: one run has turns but no worker, and one has a worker
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x30}
      - {series: 'fluffle_aggregator_leads{instance="a:1"}', values: 1x30}
      - {series: 'fluffle_in_flight_clients{instance="a:1"}', values: 10x30}
      - {series: 'fluffle_connected_workers{instance="a:1"}', values: 1x9 0x20}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="s"}', values: 1x30}
      - {series: 'fluffle_aggregator_leads{instance="b:1"}', values: 1x30}
      - {series: 'fluffle_in_flight_clients{instance="b:1"}', values: 10x30}
      - {series: 'fluffle_connected_workers{instance="b:1"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: FluffleNoWorker}
      - eval_time: 20m
        alertname: FluffleNoWorker
        exp_alerts:
          - exp_labels: {severity: critical, instance: 'a:1', federation: lab, run_id: r}
            exp_annotations:
              summary: run r of lab has no worker
              runbook: docs/monitoring.md#no-worker

  - name: the accuracy of one run falls, and on the other machine a new run begins
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x100}
      - {series: 'fluffle_validation_accuracy_ratio{instance="a:1"}', values: 0.9x50 0.7x50}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="old"}', values: 1x50 stale}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="new"}', values: _x51 1x49}
      - {series: 'fluffle_validation_accuracy_ratio{instance="b:1"}', values: 0.9x50 0.1x50}
    alert_rule_test:
      - {eval_time: 40m, alertname: FluffleAccuracyFalls}
      - eval_time: 90m
        alertname: FluffleAccuracyFalls
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r}
            exp_annotations:
              summary: the accuracy of run r of lab has fallen by more than 10 points within a day
              runbook: docs/monitoring.md#the-accuracy-falls

  - name: most updates of one site are rejected, and some of the other
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x30}
      - {series: 'fluffle_site_rejected_total{instance="a:1", site="slow"}', values: 0+3x30}
      - {series: 'fluffle_site_updates_counted_total{instance="a:1", site="slow"}', values: 0+2x30}
      - {series: 'fluffle_site_rejected_total{instance="a:1", site="fast"}', values: 0+1x30}
      - {series: 'fluffle_site_updates_counted_total{instance="a:1", site="fast"}', values: 0+5x30}
    alert_rule_test:
      - eval_time: 20m
        alertname: FluffleSiteIsRejected
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, site: slow}
            exp_annotations:
              summary: most updates of site slow of lab are rejected
              runbook: docs/monitoring.md#a-site-is-mostly-rejected

  - name: a forger is told of, and updates that were only late are not
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x30}
      - {series: 'fluffle_updates_rejected_total{instance="a:1", reason="forged"}', values: 0+3x30}
      - {series: 'fluffle_updates_rejected_total{instance="a:1", reason="late"}', values: 0+50x30}
      - {series: 'fluffle_updates_rejected_total{instance="a:1", reason="not_finite"}', values: 0x30}
    alert_rule_test:
      - eval_time: 20m
        alertname: FluffleRejects
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, reason: forged}
            exp_annotations:
              summary: "run r of lab rejects messages: forged"
              runbook: docs/monitoring.md#messages-are-rejected

  - name: trainings fail in one run, and once in the other
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x30}
      - {series: 'fluffle_training_failures_total{instance="a:1"}', values: 0+1x30}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="s"}', values: 1x30}
      - {series: 'fluffle_training_failures_total{instance="b:1"}', values: 0x10 1x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: FluffleTrainingsFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r}
            exp_annotations:
              summary: trainings fail in run r of lab
              runbook: docs/monitoring.md#trainings-fail

  - name: one site was last heard of at the beginning, the other an hour ago
    interval: 1h
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x30}
      - {series: 'fluffle_site_last_seen_timestamp_seconds{instance="a:1", site="gone"}', values: 0x30}
      - {series: 'fluffle_site_last_seen_timestamp_seconds{instance="a:1", site="here"}', values: 0+3600x30}
      - {series: 'fluffle_run_rests{instance="a:1"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 23h, alertname: FluffleSiteIsSilent}
      - eval_time: 25h
        alertname: FluffleSiteIsSilent
        exp_alerts:
          - exp_labels: {severity: info, instance: 'a:1', federation: lab, run_id: r, site: gone}
            exp_annotations:
              summary: site gone of lab has sent nothing for a day
              runbook: docs/monitoring.md#a-site-is-silent

  - name: one site cannot read its file, one has new bad rows, and one has only old ones
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x40}
      - {series: 'fluffle_site_unreadable{instance="a:1", site="file"}', values: 1x40}
      - {series: 'fluffle_site_bad_rows{instance="a:1", site="new"}', values: 0x5 3x35}
      - {series: 'fluffle_site_bad_rows{instance="a:1", site="old"}', values: 3x40}
    alert_rule_test:
      - {eval_time: 10m, alertname: FluffleSiteCannotRead}
      - eval_time: 30m
        alertname: FluffleSiteCannotRead
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, site: file}
            exp_annotations:
              summary: site file of lab cannot read new rows
              runbook: docs/monitoring.md#a-site-cannot-read-its-rows
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, site: new}
            exp_annotations:
              summary: site new of lab cannot read new rows
              runbook: docs/monitoring.md#a-site-cannot-read-its-rows

  - name: the rows and the model of one site are healthy, and those of the other are not
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x90}
      - {series: 'fluffle_site_rows_changed_timestamp_seconds{instance="a:1", site="good"}', values: 0x90}
      - {series: 'fluffle_site_rows_changed_timestamp_seconds{instance="a:1", site="bad"}', values: -700000x90}
      - {series: 'fluffle_site_unknown_categories{instance="a:1", site="good"}', values: 2x90}
      - {series: 'fluffle_site_unknown_categories{instance="a:1", site="bad"}', values: 0x5 9x85}
      - {series: 'fluffle_site_base_version{instance="a:1", site="good"}', values: 50x90}
      - {series: 'fluffle_site_base_version{instance="a:1", site="bad"}', values: 50x90}
      - {series: 'fluffle_site_version_in_use{instance="a:1", site="good"}', values: 48x90}
      - {series: 'fluffle_site_version_in_use{instance="a:1", site="bad"}', values: 20x90}
    alert_rule_test:
      - {eval_time: 30m, alertname: FluffleSiteKeepsAnOldModel}
      - eval_time: 30m
        alertname: FluffleSiteHasNoNewRows
        exp_alerts:
          - exp_labels: {severity: info, instance: 'a:1', federation: lab, run_id: r, site: bad}
            exp_annotations:
              summary: site bad of lab has had no new rows for a week
              runbook: docs/monitoring.md#a-site-has-no-new-rows
      - eval_time: 30m
        alertname: FluffleSiteHasUnknownCategories
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, site: bad}
            exp_annotations:
              summary: site bad of lab has new rows with unknown categories
              runbook: docs/monitoring.md#a-site-has-unknown-categories
      - eval_time: 80m
        alertname: FluffleSiteKeepsAnOldModel
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r, site: bad}
            exp_annotations:
              summary: site bad of lab does not use the new versions
              runbook: docs/monitoring.md#a-site-keeps-an-old-model

  - name: one disk has room for hours, the other for weeks
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="r"}', values: 1x400}
      - {series: 'fluffle_disk_free_bytes{instance="a:1"}', values: 100000000000-100000000x400}
      - {series: 'fluffle_run_info{instance="b:1", federation="lab", run_id="s"}', values: 1x400}
      - {series: 'fluffle_disk_free_bytes{instance="b:1"}', values: 100000000000-1000000x400}
    alert_rule_test:
      - eval_time: 6h
        alertname: FluffleDiskFills
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: r}
            exp_annotations:
              summary: the disk of run r of lab will be full within a day
              runbook: docs/monitoring.md#the-disk-fills

  - name: updates pile up in one federation; turns that wait are no matter
    interval: 1m
    input_series:
      - {series: 'rabbitmq_detailed_queue_messages_ready{queue="lab.updates"}', values: 1500x30}
      - {series: 'rabbitmq_detailed_queue_messages_ready{queue="well.updates"}', values: 1000x30}
      - {series: 'rabbitmq_detailed_queue_messages_ready{queue="lab.assignments"}', values: 5000x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: FluffleUpdatesWait}
      - eval_time: 15m
        alertname: FluffleUpdatesWait
        exp_alerts:
          - exp_labels: {severity: warning, queue: lab.updates}
            exp_annotations:
              summary: more than 1,000 updates are waiting in lab.updates
              runbook: docs/monitoring.md#updates-wait

  - name: one aggregator dies, and one ends with its run
    interval: 1m
    input_series:
      - {series: 'fluffle_service_info{instance="a:1", federation="lab", role="aggregator"}', values: 1x5 stale}
      - {series: 'fluffle_run_seen_timestamp_seconds{instance="a:1", federation="lab", over="false"}', values: 0+60x5 stale}
      - {series: 'fluffle_run_seen_timestamp_seconds{instance="b:1", federation="well", over="false"}', values: 0 stale}
      - {series: 'fluffle_run_seen_timestamp_seconds{instance="b:1", federation="well", over="true"}', values: _ 60 stale}
    alert_rule_test:
      - {eval_time: 5m, alertname: FluffleAggregatorIsGone}
      - eval_time: 20m
        alertname: FluffleAggregatorIsGone
        exp_alerts:
          - exp_labels: {severity: critical, federation: lab}
            exp_annotations:
              summary: the aggregator of federation lab is gone, and its run is not finished
              runbook: docs/monitoring.md#the-aggregator-is-gone

  - name: one site has never joined, the model is bad at another, and the aggregator is busy
    interval: 1m
    input_series:
      - {series: 'fluffle_run_info{instance="a:1", federation="lab", run_id="one"}', values: 1x70}
      - {series: 'fluffle_site_updates_counted_total{instance="a:1", site="away"}', values: 0x70}
      - {series: 'fluffle_site_updates_counted_total{instance="a:1", site="slow"}', values: 0x70}
      - {series: 'fluffle_site_last_seen_timestamp_seconds{instance="a:1", site="slow"}', values: 1x70}
      - {series: 'fluffle_site_far{instance="a:1", site="slow"}', values: 0x70}
      - {series: 'fluffle_site_far{instance="a:1", site="odd"}', values: 1x70}
      - {series: 'fluffle_stage_seconds_sum{instance="a:1", stage="commit"}', values: 0+10x30 350+50x40}
    alert_rule_test:
      - {eval_time: 25m, alertname: FluffleSiteNeverJoined}
      - {eval_time: 25m, alertname: FluffleSiteIsFar}
      - {eval_time: 25m, alertname: FluffleAggregatorIsBusy}
      - eval_time: 65m
        alertname: FluffleSiteNeverJoined
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: one, site: away}
            exp_annotations:
              summary: site away of lab has not joined run one
              runbook: docs/monitoring.md#a-site-never-joined
      - eval_time: 65m
        alertname: FluffleSiteIsFar
        exp_alerts:
          - exp_labels: {severity: warning, instance: 'a:1', federation: lab, run_id: one, site: odd}
            exp_annotations:
              summary: the model of lab is much worse at site odd than at the others
              runbook: docs/monitoring.md#a-site-is-far-from-the-others
      - eval_time: 65m
        alertname: FluffleAggregatorIsBusy
        exp_alerts:
          - exp_labels: {severity: info, instance: 'a:1', federation: lab, run_id: one}
            exp_annotations:
              summary: the aggregator of lab limits the speed of run one
              runbook: docs/monitoring.md#the-aggregator-is-busy
