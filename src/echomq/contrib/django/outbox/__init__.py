"""The transactional outbox, which stores each job in a table as part of the transaction that enqueues it.

Workers send the stored jobs if the enqueuing process could not. To use the outbox, add `"echomq.contrib.django.outbox"`
to `INSTALLED_APPS`, and run `manage.py migrate`.
"""
