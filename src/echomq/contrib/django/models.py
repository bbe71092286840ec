"""The schema of the outbox table, for migrations. `echomq.features.transactions.table` has the queries.

The outbox stores each job as part of the transaction that enqueues it, so that a worker can send the job if the
enqueuing process dies after the commit.
"""

# mypy: disable-error-code="var-annotated"

from django.db import models


class _NoRows(models.Manager["OutboxRow"]):
    def get_queryset(self) -> models.QuerySet["OutboxRow"]:
        return super().get_queryset().none()


class OutboxRow(models.Model):
    """An enqueue that was saved in the application's transaction, until a worker confirms that the server has it."""

    id = models.BigAutoField(primary_key=True)
    # Names the key by which the server remembers that this row has been sent.
    marker_id = models.CharField(max_length=32)
    namespace = models.CharField(max_length=64)
    job_id = models.CharField(max_length=14)
    queue = models.CharField(max_length=128)
    name = models.CharField(max_length=128)
    # Rows with the same key are sent in order.
    order_key = models.CharField(max_length=32, null=True)
    data = models.BinaryField()
    state = models.CharField(max_length=16)
    created_at_ms = models.BigIntegerField()
    due_at_ms = models.BigIntegerField()
    failures = models.IntegerField()
    error = models.TextField(null=True)

    # `dumpdata` reads the first manager. A fixture with rows would run their jobs again wherever it is loaded.
    dumped = _NoRows()
    objects = models.Manager["OutboxRow"]()

    class Meta:
        """The table has the same name and indexes as with SQLAlchemy."""

        db_table = "echomq_outbox"
        default_permissions = ()
        indexes = (
            models.Index(fields=["due_at_ms", "id"], name="echomq_outbox_due"),
            models.Index(fields=["job_id"], name="echomq_outbox_job"),
            models.Index(fields=["order_key", "id"], name="echomq_outbox_order"),
        )
