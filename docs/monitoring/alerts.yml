# Prometheus alert rules for echomq. Adjust the thresholds to your queues.
#
# The rules aggregate over `instance`, so several replicas of the exporter raise one alert. To monitor several
# deployments, scrape each under its own job name.
groups:
  - name: echomq-queues
    rules:
      - alert: EchoMQExporterMissing
        expr: absent(echomq_up)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No echomq exporter is being scraped, so the queue alerts cannot fire.

      - alert: EchoMQServerUnreachable
        expr: max by (job) (echomq_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The exporter cannot read from the server. Its log has the reason.

      - alert: EchoMQQueueUnreadable
        expr: max by (job, queue) (echomq_queue_up) == 0 and on (job) max by (job) (echomq_up) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Queue {{ $labels.queue }} cannot be read. Its cluster node may be down."

      - alert: EchoMQRegistryUnreadable
        expr: max by (job) (echomq_registry_up) == 0 and on (job) max by (job) (echomq_up) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Workers and new queues cannot be listed, so some alerts cannot fire.

      - alert: EchoMQNoWorkers
        expr: >-
          max by (job, queue) (echomq_queue_runnable_jobs) > 0
          and max by (job, queue) (echomq_queue_workers) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Queue {{ $labels.queue }} has work to do but no worker."

      - alert: EchoMQJobsWaitingTooLong
        expr: >-
          max by (job, queue) (echomq_queue_oldest_wait_seconds) > 600
          and max by (job, queue) (echomq_queue_paused) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}."

      - alert: EchoMQOutboxLagging
        expr: max by (job) (echomq_outbox_lag_seconds) > 60 or max by (job) (echomq_outbox_errors) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Committed jobs are not leaving the outbox. `echomq doctor` and the workers' logs have the reason.

      - alert: EchoMQOutboxRowsRejected
        expr: max by (job) (echomq_outbox_failed_rows) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The server keeps rejecting jobs in the outbox. `echomq outbox list --failed` has the reason.

      - alert: EchoMQQueuePaused
        expr: max by (job, queue) (echomq_queue_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has been paused for over an hour."

      # A task that nobody resumed, an ordered key behind a dead job, or a limit that is too low for the traffic.
      - alert: EchoMQJobsBlocked
        expr: max by (job, queue) (echomq_queue_jobs{state="blocked"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has had blocked jobs for over an hour. `echomq job why` has the reason."

      - alert: EchoMQJobsRetrying
        expr: max by (job, queue) (echomq_queue_jobs{state="retrying"}) >= 100
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs in queue {{ $labels.queue }} have failed and wait for a retry."

      - alert: EchoMQJobsDeadLettered
        expr: max by (job, queue) (increase(echomq_queue_dead_lettered_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Jobs in queue {{ $labels.queue }} have failed permanently in the last 15 minutes."

      # The codes that are left out have their own alerts.
      - alert: EchoMQQueueUnhealthy
        expr: >-
          max by (job, queue, code)
          (echomq_queue_finding{
            level="problem", code!~"no_workers|long_wait|outbox_stalled|jobs_failing|jobs_deferred|schedule_.*"
          })
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has the problem {{ $labels.code }}. See `echomq doctor`."

      # Five minutes outlast a deploy, and the start of a first worker. It is a warning because it also reports a schedule
      # that was deleted from the code on purpose, or by a rollback. Make it critical for those that you cannot miss.
      - alert: EchoMQScheduleMissed
        expr: max by (job, queue, schedule, code, hint) (echomq_queue_schedule_missed_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: >-
            Schedule {{ $labels.schedule }} in queue {{ $labels.queue }} does not fire ({{ $labels.code }}).
            {{ $labels.hint }}

      - alert: EchoMQRetentionFilling
        expr: >-
          sum by (job, kind) (max by (job, queue, kind) (echomq_queue_retained_bytes{kind=~"dead|results|workflows"}))
          / on (job) group_left max by (job) (echomq_queue_retention_budget_bytes) > 1 / 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Records of the kind {{ $labels.kind }} may soon be dropped early, or fill the server. See `echomq queue memory`."

  # Evaluated often, so that a bad deploy is reported within a minute. It is silent while any worker can run the jobs.
  - name: echomq-deploys
    interval: 10s
    rules:
      - alert: EchoMQJobsCannotRun
        expr: max by (job, queue, task, reason, hint) (echomq_queue_stuck_task)
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: >-
            Jobs of {{ $labels.task }} in queue {{ $labels.queue }} cannot run ({{ $labels.reason }}).
            {{ $labels.hint }}

  - name: echomq-workers
    rules:
      - alert: EchoMQTaskFailing
        expr: >-
          sum by (job, queue, task) (rate(echomq_worker_attempts_total{outcome="failed"}[10m]))
          / sum by (job, queue, task) (rate(echomq_worker_attempts_total[10m])) > 0.1
          and sum by (job, queue, task) (increase(echomq_worker_attempts_total{outcome="failed"}[10m])) >= 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ $labels.task }} are failing."

      - alert: EchoMQWorkerProcessesFailing
        expr: sum by (job, instance) (increase(echomq_worker_process_exits_total{reason!="recycled"}[15m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The processes of worker {{ $labels.instance }} keep crashing or getting stuck."

      - alert: EchoMQLeasesExpiring
        expr: sum by (job) (increase(echomq_worker_events_total{event=~"recovered|reaped_dead"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Leases keep expiring, so jobs run again. Workers are being killed or are stalling.
