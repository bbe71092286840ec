from collections import Counter

from sqlalchemy.orm import Session

from database import Report, engine
from echomq import EchoMQ
from echomq.contrib.sqlalchemy import install

app = EchoMQ()  # Reads ECHOMQ_URL, and uses the embedded server if that is not set.
install(app, engine, outbox=True)


@app.task(timeout=60, on_commit=True)
def build_report(report_id: int) -> None:
    with Session(engine) as session, session.begin():
        report = session.get_one(Report, report_id)
        report.most_common = [word for word, _ in Counter(report.text.lower().split()).most_common(3)]
