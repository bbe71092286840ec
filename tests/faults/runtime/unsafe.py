"""Tasks that name no executor, and are only correct if they have their process to themselves."""

import asyncio
import importlib
import os
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from io import BytesIO
from pathlib import Path

from echomq import Context, EchoMQ
from echomq.features.task_processes import process_pool

if "OUTAGE" in os.environ:  # As if the outage had lasted for hours.
    vars(process_pool).update(_MIN_START_PAUSE_S=3600, _MAX_OUTAGE_PAUSE_S=0.5)
else:
    vars(process_pool).update(_MIN_START_PAUSE_S=0.5, _MAX_START_PAUSE_S=0.5)

app = EchoMQ()

_TEXT = (
    b"BT /F1 9 Tf 12 TL 5 290 Td "
    + b"(Invoice 1234567890: the quick brown fox jumps over the lazy dog) ' " * 20
    + b"ET"
)
_INVOICE = b"""%%PDF-1.4
1 0 obj <</Type /Catalog /Pages 2 0 R>> endobj
2 0 obj <</Type /Pages /Kids [3 0 R] /Count 1>> endobj
3 0 obj <</Type /Page /Parent 2 0 R /MediaBox [0 0 300 300] /Contents 4 0 R /Resources <</Font <</F1 5 0 R>>>>>> endobj
4 0 obj <</Length %d>> stream
%s
endstream endobj
5 0 obj <</Type /Font /Subtype /Type1 /BaseFont /Helvetica>> endobj
trailer <</Root 1 0 R>>
""" % (len(_TEXT), _TEXT)


def emit(event: str) -> None:
    os.write(1, f"{event} {os.getpid()}\n".encode())


def listen() -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("socket")  # Like a port, which only one process can have.
    return listener


if os.environ.get("LISTENS") == "import":
    _listener = listen()


@app.lifespan
def serve() -> Iterator[None]:
    if "OUTAGE" in os.environ and Path(os.environ["OUTAGE"]).exists():
        raise ConnectionRefusedError("The database is down")
    if os.environ.get("LISTENS") == "lifespan":
        with listen():
            yield
    else:
        yield


async def serve_in_background() -> AsyncIterator[None]:
    async def run_server() -> None:
        with listen():
            await asyncio.Event().wait()

    async with asyncio.TaskGroup() as group:
        server = group.create_task(run_server())
        yield
        server.cancel()


if os.environ.get("LISTENS") == "background":
    app.lifespan(serve_in_background)


@app.lifespan(queues=["model"], concurrency=2)
def load_model() -> Iterator[None]:
    emit("loaded")
    yield


@app.task(max_attempts=1)
def draw_chart(customer: str) -> str:
    """Return the title of the chart that was saved."""
    pyplot = importlib.import_module("matplotlib.pyplot")
    pyplot.figure(figsize=(1, 1))
    pyplot.title(customer)
    time.sleep(0.01)  # Load the data.
    pyplot.plot([1, 2])
    pyplot.axis("off")
    pyplot.savefig(BytesIO(), format="raw")
    title: str = pyplot.gca().get_title()
    pyplot.close()
    return title


@app.task(max_attempts=1)
def render_pdf(pages: int) -> int:
    """Return the number of pixels."""
    pdfium = importlib.import_module("pypdfium2")
    pixels = 0
    for _ in range(pages):
        with pdfium.PdfDocument(_INVOICE) as document:
            bitmap = document[0].render()
            pixels += bitmap.width * bitmap.height
    return pixels


@app.task(max_attempts=1)
def use_alarm() -> str:
    def give_up(*_: object) -> None:
        raise TimeoutError

    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(1)
    try:
        time.sleep(600)
    except TimeoutError:
        return "gave up"
    return "slept"


@app.task(max_attempts=1)
def report_until_alarms(ctx: Context) -> list[int]:
    class Alarm(BaseException):
        """`ctx.log` would take an `Exception` for a failure to convert its line."""

    def give_up(*_: object) -> None:
        raise Alarm

    def report_until_alarm(seconds: float) -> None:
        with suppress(Alarm):
            signal.setitimer(signal.ITIMER_REAL, seconds)
            while True:
                ctx.progress()
                ctx.log("")  # Unlike most reports, this waits for the worker's reply.

    signal.signal(signal.SIGALRM, give_up)
    ctx.progress(0)
    for number in range(1, 300):  # The alarms come at every point of a report.
        report_until_alarm(number / 300_000)
    pids = [ctx.step(f"step {number}", os.getpid) for number in range(3)]
    report_until_alarm(0.01)
    return pids


@app.task
def backtrack() -> None:
    emit("matching")
    re.match(r"(a+)+$", "a" * 80 + "b")


@app.task(max_attempts=1)
def crash() -> None:
    emit("crashing")
    os._exit(1)


def _wait(gate: str) -> int:
    emit("began")
    time.sleep(0.005)
    while not Path(gate).exists():
        time.sleep(0.01)
    emit("ended")
    return os.getpid()


@app.task(max_attempts=1)
def wait(gate: str) -> int:
    return _wait(gate)


@app.task(queue="model", max_attempts=1)
def predict(gate: str) -> int:
    return _wait(gate)
