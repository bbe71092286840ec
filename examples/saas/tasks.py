"""The echomq application. Start a worker with `echomq worker tasks:app`."""

from database import engine
from echomq import EchoMQ
from echomq.contrib.sqlalchemy import install

app = EchoMQ()  # Reads ECHOMQ_URL, and uses the embedded server if that is not set.
app.discover("webhooks", "imports", "reports")
install(app, engine, outbox=True)  # Jobs are committed with the rows that they belong to.
