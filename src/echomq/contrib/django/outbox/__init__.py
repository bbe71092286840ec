"""The transactional outbox, which stores each job in a table as part of the transaction that enqueues it.

Workers send the stored jobs if the enqueuing process could not. The table belongs to `echomq.contrib.django`.
"""
