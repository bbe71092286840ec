"""The tables. `python database.py` creates them."""

import os
import secrets
from datetime import date, datetime
from typing import Annotated, Any

from sqlalchemy import JSON, BigInteger, DateTime, ForeignKey, Index, create_engine, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from echomq.contrib.sqlalchemy import outbox_table

engine = create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
Session = sessionmaker(engine, expire_on_commit=False)

Id = Annotated[int, mapped_column(BigInteger, primary_key=True)]
TenantId = Annotated[int, mapped_column(ForeignKey("tenants.id"))]


class Base(DeclarativeBase):
    pass


class Tenant(Base):
    __tablename__ = "tenants"

    id: Mapped[Id]
    name: Mapped[str]
    timezone: Mapped[str]
    token: Mapped[str] = mapped_column(unique=True, default=secrets.token_urlsafe)


class Endpoint(Base):
    __tablename__ = "endpoints"

    id: Mapped[Id]
    tenant_id: Mapped[TenantId] = mapped_column(index=True)
    url: Mapped[str]
    secret: Mapped[bytes] = mapped_column(default=lambda: secrets.token_bytes(32))


class Event(Base):
    __tablename__ = "events"

    id: Mapped[Id]
    tenant_id: Mapped[TenantId]
    payload: Mapped[dict[str, Any]] = mapped_column(JSON)


class Upload(Base):
    __tablename__ = "uploads"

    id: Mapped[Id]
    tenant_id: Mapped[TenantId] = mapped_column(index=True)
    filename: Mapped[str]
    content: Mapped[bytes] = mapped_column(deferred=True)
    rows: Mapped[int]
    job_id: Mapped[str | None] = mapped_column(unique=True)


class Contact(Base):
    __tablename__ = "contacts"
    __table_args__ = (
        Index("contacts_by_row", "upload_id", "row", unique=True),  # Makes a repeated batch harmless.
        Index("contacts_by_time", "tenant_id", "created_at"),
    )

    id: Mapped[Id]
    tenant_id: Mapped[TenantId]
    upload_id: Mapped[int] = mapped_column(ForeignKey("uploads.id"))
    row: Mapped[int]
    name: Mapped[str]
    email: Mapped[str]
    created_at: Mapped[datetime] = mapped_column(DateTime(timezone=True), server_default=func.now())


class Report(Base):
    __tablename__ = "reports"

    tenant_id: Mapped[TenantId] = mapped_column(primary_key=True)
    day: Mapped[date] = mapped_column(primary_key=True)
    new_contacts: Mapped[int]


outbox_table(Base.metadata)

if __name__ == "__main__":
    Base.metadata.create_all(engine)  # A larger project would use Alembic.
