# Read by Zensical; see `make docs`.
site_name: echomq
site_description: A job queue for Python on Valkey and Redis

theme:
  logo: images/logo.svg
  favicon: images/logo.svg
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

extra_css: [extra.css]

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
            docstring_options: { warn_missing_types: false, returns_multiple_items: false }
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
  - Guides:
      - Get started:
          - how-to/tasks.md
          - how-to/django.md
          - how-to/frameworks.md
          - how-to/celery.md
          - how-to/retries.md
          - how-to/results.md
          - how-to/schedules.md
          - how-to/testing.md
          - how-to/recipes.md
          - how-to/best-practices.md
      - Go further:
          - how-to/lanes.md
          - how-to/limits.md
          - how-to/unique-jobs.md
          - how-to/workflows.md
          - how-to/durable-tasks.md
          - how-to/batch-tasks.md
          - how-to/models.md
          - how-to/dependencies.md
          - how-to/hooks.md
          - how-to/outbox.md
      - Run in production:
          - how-to/workers.md
          - how-to/deployment.md
          - how-to/dashboard.md
          - how-to/inspection.md
          - how-to/monitoring.md
          - how-to/security.md
          - how-to/high-availability.md
          - how-to/backups.md
          - how-to/troubleshooting.md
  - Reference:
      - Concepts:
          - concepts/job-lifecycle.md
          - concepts/leases.md
          - concepts/guarantees.md
      - Tasks:
          - reference/assistants.md
          - reference/tasks.md
          - reference/serialization.md
          - reference/frameworks.md
          - reference/celery.md
          - reference/output.md
          - reference/limits.md
          - reference/unique-and-batch.md
          - reference/workflows.md
          - reference/durable-tasks.md
          - reference/hooks.md
          - reference/errors.md
      - Operations:
          - reference/cli.md
          - reference/workers.md
          - reference/worker-options.md
          - reference/connections.md
          - reference/managed-services.md
          - reference/capacity.md
          - reference/soak.md
          - reference/retention.md
          - reference/dashboard.md
          - reference/inspection.md
          - reference/erasure.md
          - reference/metrics.md
          - reference/monitoring.md
          - reference/security.md
          - reference/high-availability.md
          - reference/clocks.md
          - reference/sharding.md
          - reference/platforms.md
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
  - Benchmarks: benchmarks.md
  - Protocol and internals:
      - protocol/index.md
      - protocol/tour.md
      - protocol/low-level-api.md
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
      - protocol/native-module.md
      - reference/module.md
      - architecture.md
      - making-changes.md
