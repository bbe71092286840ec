# Unit tests for `promtool test rules`. Each has series that must raise the alert and similar ones that must not.
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 1m

tests:
  - name: the exporter disappears
    interval: 1m
    input_series:
      - {series: 'echomq_up{job="q"}', values: 1x10 stale}
    alert_rule_test:
      - {alertname: EchoMQExporterMissing, eval_time: 14m}
      - alertname: EchoMQExporterMissing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "No echomq exporter is being scraped, so the queue alerts cannot fire."}

  - name: an outage raises one alert, and a failed node one per queue
    interval: 1m
    input_series:
      - {series: 'echomq_up{job="down"}', values: 0x20}
      - {series: 'echomq_registry_up{job="down"}', values: 0x20}
      - {series: 'echomq_queue_up{job="down", queue="mail"}', values: 0x20}
      - {series: 'echomq_up{job="node"}', values: 1x20}
      - {series: 'echomq_registry_up{job="node"}', values: 0x20}
      - {series: 'echomq_queue_up{job="node", queue="mail"}', values: 0x20}
      - {series: 'echomq_queue_up{job="node", queue="bills"}', values: 1x20}
      - {series: 'echomq_up{job="replicas", instance="a"}', values: 0x20}
      - {series: 'echomq_up{job="replicas", instance="b"}', values: 1x20}
    alert_rule_test:
      - {alertname: EchoMQServerUnreachable, eval_time: 1m}
      - alertname: EchoMQServerUnreachable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: down}
            exp_annotations: {summary: The exporter cannot read from the server. Its log has the reason.}
      - alertname: EchoMQQueueUnreadable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: node, queue: mail}
            exp_annotations: {summary: Queue mail cannot be read. Its cluster node may be down.}
      - alertname: EchoMQRegistryUnreadable
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: node}
            exp_annotations: {summary: "Workers and new queues cannot be listed, so some alerts cannot fire."}

  - name: a queue without workers is a problem only if it has work
    interval: 1m
    input_series:
      - {series: 'echomq_queue_runnable_jobs{queue="jobs"}', values: 501x10}
      - {series: 'echomq_queue_workers{queue="jobs"}', values: 0x10}
      - {series: 'echomq_queue_runnable_jobs{queue="idle"}', values: 0x10}
      - {series: 'echomq_queue_workers{queue="idle"}', values: 0x10}
      - {series: 'echomq_queue_runnable_jobs{queue="scaled-up"}', values: 9x10}
      - {series: 'echomq_queue_workers{queue="scaled-up"}', values: 0x2 1x8}
    alert_rule_test:
      - alertname: EchoMQNoWorkers
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, queue: jobs}
            exp_annotations: {summary: Queue jobs has work to do but no worker.}

  - name: a paused queue is reported as paused and not as slow
    interval: 1m
    input_series:
      - {series: 'echomq_queue_oldest_wait_seconds{queue="slow"}', values: 0+60x70}
      - {series: 'echomq_queue_runnable_jobs{queue="slow"}', values: 0x70}  # A lane's limit holds its jobs back.
      - {series: 'echomq_queue_paused{queue="slow"}', values: 0x70}
      - {series: 'echomq_queue_oldest_wait_seconds{queue="paused"}', values: 0+60x70}
      - {series: 'echomq_queue_runnable_jobs{queue="paused"}', values: 0x70}
      - {series: 'echomq_queue_paused{queue="paused"}', values: 1x70}
    alert_rule_test:
      - {alertname: EchoMQJobsWaitingTooLong, eval_time: 12m}
      - alertname: EchoMQJobsWaitingTooLong
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, queue: slow}
            exp_annotations: {summary: A job in queue slow has waited for 20m 0s.}
      - {alertname: EchoMQQueuePaused, eval_time: 50m}
      - alertname: EchoMQQueuePaused
        eval_time: 61m
        exp_alerts:
          - exp_labels: {severity: warning, queue: paused}
            exp_annotations: {summary: Queue paused has been paused for over an hour.}

  - name: blocked jobs only raise an alert if there always are some
    interval: 1m
    input_series:
      - {series: 'echomq_queue_jobs{queue="forgotten", state="blocked"}', values: 3x70}
      - {series: 'echomq_queue_jobs{queue="burst", state="blocked"}', values: 900x30 0x5 900x35}
    alert_rule_test:
      - alertname: EchoMQJobsBlocked
        eval_time: 61m
        exp_alerts:
          - exp_labels: {severity: warning, queue: forgotten}
            exp_annotations:
              summary: Queue forgotten has had blocked jobs for over an hour. `echomq job why` has the reason.

  - name: only new dead jobs raise an alert
    interval: 1m
    input_series:
      - {series: 'echomq_queue_dead_lettered_total{queue="new"}', values: 0x5 1x30}
      - {series: 'echomq_queue_dead_lettered_total{queue="old"}', values: 40x35}
      - {series: 'echomq_queue_dead_lettered_total{queue="obliterated"}', values: 40x5 0x30}
    alert_rule_test:
      - alertname: EchoMQJobsDeadLettered
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, queue: new}
            exp_annotations: {summary: Jobs in queue new have failed permanently in the last 15 minutes.}
      - {alertname: EchoMQJobsDeadLettered, eval_time: 30m}

  - name: dead jobs fill the retention budget, and the history may
    interval: 1m
    input_series:
      - {series: 'echomq_queue_retained_bytes{queue="a", kind="dead"}', values: 20x10}
      - {series: 'echomq_queue_retained_bytes{queue="b", kind="dead"}', values: 20x10}
      - {series: 'echomq_queue_retained_bytes{queue="a", kind="results"}', values: 10x10}
      - {series: 'echomq_queue_retained_bytes{queue="a", kind="history"}', values: 50x10}
      - {series: 'echomq_queue_retention_budget_bytes{queue="a"}', values: 100x10}
    alert_rule_test:
      - alertname: EchoMQRetentionFilling
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, kind: dead}
            exp_annotations: {summary: "Records of the kind dead may soon be dropped early, or fill the server. See `echomq queue memory`."}

  - name: health findings
    interval: 1m
    input_series:
      - {series: 'echomq_queue_finding{queue="a", code="hung_job", level="problem"}', values: 1x10}
      - {series: 'echomq_queue_finding{queue="a", code="long_wait", level="problem"}', values: 1x10}
      - {series: 'echomq_queue_finding{queue="b", code="paused", level="note"}', values: 1x10}
    alert_rule_test:
      - alertname: EchoMQQueueUnhealthy
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, queue: a, code: hung_job}
            exp_annotations: {summary: Queue a has the problem hung_job. See `echomq doctor`.}

  - name: retrying jobs
    interval: 1m
    input_series:
      - {series: 'echomq_queue_jobs{queue="broken", state="retrying"}', values: 5000x10}
      - {series: 'echomq_queue_jobs{queue="flaky", state="retrying"}', values: 20x10}
      - {series: 'echomq_queue_jobs{queue="recovered", state="retrying"}', values: 5000x2 0x8}
    alert_rule_test:
      - alertname: EchoMQJobsRetrying
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, queue: broken}
            exp_annotations: {summary: 5000 jobs in queue broken have failed and wait for a retry.}

  - name: an outbox that lags, cannot be read or has rejected rows
    interval: 1m
    input_series:
      - {series: 'echomq_outbox_lag_seconds{job="late"}', values: 0+60x30}
      - {series: 'echomq_outbox_lag_seconds{job="fine"}', values: 1 90 1x30}
      - {series: 'echomq_outbox_errors{job="fine"}', values: 0x30}
      - {series: 'echomq_outbox_errors{job="broken"}', values: 1x30}
      - {series: 'echomq_outbox_failed_rows{job="fine"}', values: 0 5 5 0x30}
      - {series: 'echomq_outbox_failed_rows{job="full"}', values: 2x30}
    alert_rule_test:
      - alertname: EchoMQOutboxLagging
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: late}
            exp_annotations: &lagging
              summary: Committed jobs are not leaving the outbox. `echomq doctor` and the workers' logs have the reason.
          - exp_labels: {severity: critical, job: broken}
            exp_annotations: *lagging
      - alertname: EchoMQOutboxRowsRejected
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: full}
            exp_annotations:
              summary: The server keeps rejecting jobs in the outbox. `echomq outbox list --failed` has the reason.

  - name: failures must be both frequent and a large share
    interval: 1m
    input_series:
      - {series: 'echomq_worker_attempts_total{queue="q", task="bad", outcome="completed"}', values: 0+30x30}
      - {series: 'echomq_worker_attempts_total{queue="q", task="bad", outcome="failed"}', values: 0+10x30}
      - {series: 'echomq_worker_attempts_total{queue="q", task="busy", outcome="completed"}', values: 0+1000x30}
      - {series: 'echomq_worker_attempts_total{queue="q", task="busy", outcome="failed"}', values: 0+10x30}
      - {series: 'echomq_worker_attempts_total{queue="q", task="rare", outcome="failed"}', values: 0+0.2x30}
    alert_rule_test:
      - alertname: EchoMQTaskFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, queue: q, task: bad}
            exp_annotations: {summary: 25% of the attempts of bad are failing.}

  - name: recycling and a single crash are tolerated
    interval: 1m
    input_series:
      - {series: 'echomq_worker_process_exits_total{instance="a", reason="crashed"}', values: 0+1x30}
      - {series: 'echomq_worker_process_exits_total{instance="b", reason="recycled"}', values: 0+5x30}
      - {series: 'echomq_worker_process_exits_total{instance="b", reason="crashed"}', values: 0x10 1x20}
      - {series: 'echomq_worker_events_total{job="often", event="recovered"}', values: 0+1x30}
      - {series: 'echomq_worker_events_total{job="once", event="recovered"}', values: 0x10 50x20}
      - {series: 'echomq_worker_events_total{job="once", event="claimed"}', values: 0+100x30}
    alert_rule_test:
      - alertname: EchoMQWorkerProcessesFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: The processes of worker a keep crashing or getting stuck.}
      - alertname: EchoMQLeasesExpiring
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: warning, job: often}
            exp_annotations: {summary: "Leases keep expiring, so jobs run again. Workers are being killed or are stalling."}

  - name: jobs that no worker can run raise one alert within a minute
    interval: 1m
    input_series:
      - {series: 'echomq_queue_stuck_task{queue="a", task="t", reason="unknown_task", hint="Deploy it."}', values: 1x10}
      - {series: 'echomq_queue_finding{queue="a", code="jobs_deferred", level="problem"}', values: 1x10}
    alert_rule_test:
      - alertname: EchoMQJobsCannotRun
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, queue: a, task: t, reason: unknown_task, hint: Deploy it.}
            exp_annotations: {summary: Jobs of t in queue a cannot run (unknown_task). Deploy it.}
      - alertname: EchoMQQueueUnhealthy
        eval_time: 9m

  - name: a schedule that does not fire raises one alert, and a deploy raises none
    interval: 1m
    input_series:
      - series: 'echomq_queue_schedule_missed_seconds{queue="a", schedule="bill", code="schedule_undeclared", hint="Fix."}'
        values: _ 61+60x20
      - series: 'echomq_queue_schedule_missed_seconds{queue="b", schedule="late", code="schedule_overdue", hint="Fix."}'
        values: _ 61+60x3 stale
      - {series: 'echomq_queue_finding{queue="a", code="schedule_undeclared", level="problem"}', values: _ 1x20}
    alert_rule_test:
      - {alertname: EchoMQScheduleMissed, eval_time: 4m}
      - alertname: EchoMQScheduleMissed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, queue: a, schedule: bill, code: schedule_undeclared, hint: Fix.}
            exp_annotations: {summary: Schedule bill in queue a does not fire (schedule_undeclared). Fix.}
      - {alertname: EchoMQQueueUnhealthy, eval_time: 15m}
