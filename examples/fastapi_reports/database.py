from sqlalchemy import JSON, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from echomq.contrib.sqlalchemy import outbox_table

engine = create_engine("sqlite:///reports.sqlite3")


class Base(DeclarativeBase):
    pass


class Report(Base):
    __tablename__ = "reports"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]
    most_common: Mapped[list[str] | None] = mapped_column(JSON)


outbox_table(Base.metadata)

if __name__ == "__main__":
    Base.metadata.create_all(engine)  # A larger project would use Alembic.
