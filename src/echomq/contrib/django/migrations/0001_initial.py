"""Create the outbox table, unless the database has it already."""

from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import ProjectState


class CreateOrAdoptModel(migrations.CreateModel):
    """Adopts a table that `echomq.contrib.django.outbox` or SQLAlchemy has created. Its rows are accepted jobs."""

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        """Create the table if it is missing."""
        if self.options["db_table"] not in schema_editor.connection.introspection.table_names():
            super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        """Keep the table, which may hold jobs, and which its earlier owner may still need."""


class Migration(migrations.Migration):
    """The first version of the table."""

    initial = True

    operations = (
        CreateOrAdoptModel(
            name="OutboxRow",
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
            managers=[("dumped", models.Manager())],
        ),
    )
