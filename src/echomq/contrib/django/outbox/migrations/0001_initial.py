"""Create the outbox table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first version of the table."""

    initial = True

    operations = (
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("marker_id", models.CharField(max_length=32)),
                ("namespace", models.CharField(max_length=64)),
                ("job_id", models.CharField(max_length=14)),
                ("queue", models.CharField(max_length=128)),
                ("name", models.CharField(max_length=128)),
                ("order_key", models.CharField(max_length=32, null=True)),
                ("data", models.BinaryField()),
                ("state", models.CharField(max_length=16)),
                ("created_at_ms", models.BigIntegerField()),
                ("due_at_ms", models.BigIntegerField()),
                ("failures", models.IntegerField()),
                ("error", models.TextField(null=True)),
            ],
            options={
                "db_table": "echomq_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["due_at_ms", "id"], name="echomq_outbox_due"),
                    models.Index(fields=["job_id"], name="echomq_outbox_job"),
                    models.Index(fields=["order_key", "id"], name="echomq_outbox_order"),
                ],
            },
        ),
    )
