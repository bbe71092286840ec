"""The outbox of a chaos run, in SQLite. Workers only import this, and SQLAlchemy with it, if the scenario has one."""

from pathlib import Path

from sqlalchemy import Engine, MetaData, NullPool, create_engine

from echomq import EchoMQ
from echomq.contrib.sqlalchemy import install, outbox_table

_TABLE = outbox_table(MetaData())


class Outbox:
    """The database in a run's directory, which is created on first use."""

    def __init__(self, directory: Path) -> None:
        self.engine: Engine = create_engine(f"sqlite:///{directory}/outbox.db", poolclass=NullPool)
        with self.engine.begin() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")
            _TABLE.create(connection, checkfirst=True)

    def install(self, app: EchoMQ) -> None:
        install(app, self.engine, outbox=True)

    def job_ids(self) -> list[str]:
        """Return the jobs whose rows have not been deleted."""
        with self.engine.connect() as connection:
            return [row.job_id for row in connection.execute(_TABLE.select())]
