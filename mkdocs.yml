# Read by Zensical; see `make docs`.
site_name: echomq
site_description: A job queue for Python on Valkey and Redis

theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

markdown_extensions:
  - admonition
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_options: { warn_missing_types: false }
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_bases: true

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - How-to guides:
      - Write tasks:
          - how-to/tasks.md
          - how-to/routing.md
          - how-to/serialization.md
          - how-to/results.md
          - how-to/workflows.md
          - how-to/durable-tasks.md
          - how-to/retries.md
          - how-to/timeouts.md
          - how-to/dependencies.md
          - how-to/hooks.md
          - how-to/schedules.md
          - how-to/batch-tasks.md
          - how-to/unique-jobs.md
          - how-to/lanes.md
          - how-to/priorities.md
          - how-to/rate-limits.md
          - how-to/task-limits.md
          - how-to/backpressure.md
          - how-to/testing.md
      - Integrate:
          - how-to/celery.md
          - how-to/django.md
          - how-to/frameworks.md
          - how-to/sqlalchemy.md
          - how-to/outbox.md
          - how-to/sentry.md
          - how-to/opentelemetry.md
          - how-to/connections.md
          - how-to/embedded-server.md
          - how-to/low-level-api.md
          - how-to/tour.md
      - Operate:
          - how-to/worker-command.md
          - how-to/workers.md
          - how-to/worker-control.md
          - how-to/deployment.md
          - how-to/access-control.md
          - how-to/secrets.md
          - how-to/encryption.md
          - how-to/production.md
          - how-to/runbook.md
          - how-to/prometheus.md
          - how-to/high-availability.md
          - how-to/durability.md
          - how-to/sharding.md
          - how-to/inspection.md
          - how-to/search.md
          - how-to/history.md
          - how-to/bulk-actions.md
          - how-to/dashboard.md
          - how-to/events.md
          - how-to/cli.md
          - how-to/native-module.md
  - Concepts:
      - concepts/job-lifecycle.md
      - concepts/leases.md
      - concepts/guarantees.md
      - concepts/lanes.md
      - architecture.md
      - benchmarks.md
  - Reference:
      - reference/cli.md
      - reference/worker-options.md
      - reference/errors.md
      - reference/module.md
      - Python API:
          - reference/stability.md
          - reference/api/application.md
          - reference/api/tasks.md
          - reference/api/jobs.md
          - reference/api/workflows.md
          - reference/api/schedules.md
          - reference/api/events.md
          - reference/api/worker.md
          - reference/api/testing.md
          - reference/api/django.md
          - reference/api/sqlalchemy.md
          - reference/api/prometheus.md
          - reference/api/dashboard.md
          - reference/api/inspection.md
          - reference/api/client.md
          - reference/api/verdicts.md
          - reference/api/integration.md
          - reference/api/returned.md
          - reference/api/exceptions.md
  - Protocol:
      - protocol/index.md
      - protocol/connections.md
      - protocol/ids.md
      - protocol/keys.md
      - protocol/shards.md
      - protocol/jobs.md
      - protocol/states.md
      - protocol/claiming.md
      - protocol/limits.md
      - protocol/gates.md
      - protocol/backlog.md
      - protocol/schedules.md
      - protocol/declarations.md
      - protocol/unique.md
      - protocol/output.md
      - protocol/moves.md
      - protocol/workflows.md
      - protocol/steps.md
      - protocol/outbox.md
      - protocol/events.md
      - protocol/notices.md
      - protocol/history.md
      - protocol/encryption.md
      - protocol/search.md
      - protocol/monitoring.md
      - protocol/envelope.md
      - protocol/transitions.md
      - protocol/interoperability.md
