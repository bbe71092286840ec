"""The models of `compare.py`. Importing this configures Django for the database that the program was given."""

import sys
import uuid
from typing import Any

import django
import pymysql
import sqlalchemy as sa
from django.conf import settings
from django.db import connection, models

_url = sa.make_url(sys.argv[1])
_engine = _url.get_backend_name().replace("sqlite", "sqlite3")
_options = (
    {"init_command": "PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY"} if _engine == "sqlite3" else _url.query
)
_database = {"ENGINE": f"django.db.backends.{_engine}", "NAME": _url.database, "USER": _url.username}
pymysql.install_as_MySQLdb()
settings.configure(INSTALLED_APPS=[__package__], DATABASES={"default": _database | {"OPTIONS": dict(_options)}})
django.setup()


def _create(name: str, ordering: list[str], /, **fields: Any) -> Any:
    meta = type("Meta", (), {"ordering": ordering})
    model: Any = type(name, (models.Model,), {"__module__": __name__, "Meta": meta, **fields})
    with connection.schema_editor() as editor:
        editor.create_model(model)
    return model


Team = _create("Team", ["-name"], name=models.CharField(max_length=9))


def _create_entries(name: str, key: Any) -> tuple[Any, Any]:
    entry = _create(
        name,
        [],
        id=key,
        code=models.IntegerField(),
        day=models.DateField(null=True),
        score=models.IntegerField(),
        team=models.ForeignKey(Team, models.DO_NOTHING, null=True, db_constraint=False),
        touched=models.DateTimeField(auto_now=True),
    )
    owner = models.ForeignKey(entry, models.DO_NOTHING, related_name="tags", db_constraint=False)
    return entry, _create(f"{name}Tag", [], entry=owner, weight=models.IntegerField())


ENTRIES = {
    "auto": _create_entries("Entry", models.AutoField(primary_key=True)),
    "uuid": _create_entries("UuidEntry", models.UUIDField(primary_key=True, default=uuid.uuid4)),
}
"""By the kind of primary key, a model and the model of its tags."""
