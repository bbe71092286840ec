"""Import contacts from a CSV file."""

import csv
import io
from collections.abc import Iterator
from itertools import islice
from math import ceil
from typing import Any

from sqlalchemy.dialects.postgresql import insert

from database import Contact, Session, Upload
from echomq import Context
from tasks import app

BATCH_SIZE = 1000


@app.task(queue="imports")
def import_contacts(ctx: Context, upload_id: int) -> None:
    with Session() as session:
        upload = session.get_one(Upload, upload_id)
        rows = read_rows(upload.content)
    batches = iter(lambda: list(islice(rows, BATCH_SIZE)), [])
    statement = insert(Contact).values(tenant_id=upload.tenant_id, upload_id=upload_id)
    for batch in ctx.iterate("rows", batches, total=ceil(upload.rows / BATCH_SIZE)):
        with Session.begin() as session:
            session.execute(statement.on_conflict_do_nothing(index_elements=["upload_id", "row"]), batch)


def start_import(tenant_id: int, filename: str, content: bytes) -> str:
    rows = sum(1 for _ in read_rows(content))  # Rejects an invalid file before anything is stored.
    with Session.begin() as session:
        session.add(upload := Upload(tenant_id=tenant_id, filename=filename, content=content, rows=rows))
        session.flush()  # Assigns the id.
        upload.job_id = import_contacts.options(lane=tenant_id).enqueue(upload.id).job_id
    return upload.job_id


class InvalidFileError(Exception):
    """The message tells the customer what to change."""


def read_rows(content: bytes) -> Iterator[dict[str, Any]]:
    """Yield the rows that are not empty, numbered as in the spreadsheet that saved them."""
    wrong_format = InvalidFileError("The file cannot be read. Save it as CSV UTF-8.")
    if b"\0" in content:  # PostgreSQL cannot store this character.
        raise wrong_format
    # Excel starts the file with a byte-order mark, and separates cells with semicolons in much of Europe.
    file = io.TextIOWrapper(io.BytesIO(content), encoding="utf-8-sig", newline="")
    try:
        delimiter = max(",;\t", key=file.readline().count)
        file.seek(0)
        reader = csv.reader(file, delimiter=delimiter, strict=True)
        columns = [name.strip().lower() for name in next(reader, [])]
        if not {"name", "email"} <= set(columns):
            raise InvalidFileError("The first row must have the columns name and email.")
        for number, cells in enumerate(reader, start=2):
            if any(cells):
                row = dict(zip(columns, cells, strict=False))
                yield {"row": number, "name": row.get("name", ""), "email": row.get("email", "")}
    except (UnicodeDecodeError, csv.Error) as error:
        raise wrong_format from error
