"""A Django project with third-party Celery packages, each set up as its documentation says.

It writes to `PROJECT_DIRECTORY`. Run as a program, it sends tasks and prints what the database has stored about them.
"""

import json
import os
import sys
from pathlib import Path

import django
import sentry_sdk
from celery import Celery, chord, signals
from django.conf import settings
from django.core import checks, mail, management
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
from sentry_sdk.integrations.celery import CeleryIntegration

DIRECTORY = Path(os.environ["PROJECT_DIRECTORY"])
TIMEOUT_S = 120

settings.configure(
    INSTALLED_APPS=["django_celery_results", "djcelery_email"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": DIRECTORY / "db.sqlite3",
            "OPTIONS": {"timeout": TIMEOUT_S, "transaction_mode": "IMMEDIATE"},
        }
    },
    EMAIL_BACKEND="djcelery_email.backends.CeleryEmailBackend",
    CELERY_EMAIL_BACKEND="django.core.mail.backends.filebased.EmailBackend",
    CELERY_EMAIL_TASK_CONFIG={"ignore_result": False},
    EMAIL_FILE_PATH=DIRECTORY / "mail",
)
os.environ["DJANGO_SETTINGS_MODULE"] = "packages"  # Turns on Celery's support for Django.
app = Celery("packages")
app.conf.update(json.loads(os.environ["CELERY_SETTINGS"]), result_backend="django-db", result_extended=True)
app.autodiscover_tasks()


def append(name):
    return (DIRECTORY / f"{name}-{os.getpid()}.jsonl").open("a", buffering=1)


class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "event":
                with append("sentry") as file:
                    print(json.dumps(item.payload.json), file=file)


@signals.celeryd_init.connect
def start_sentry(**_):
    sentry_sdk.init(
        "https://key@sentry.invalid/1",
        transport=FileTransport,
        traces_sample_rate=1,
        integrations=[CeleryIntegration()],
        auto_enabling_integrations=False,
    )


@signals.worker_process_init.connect
def start_opentelemetry(**_):
    provider = TracerProvider()
    exporter = ConsoleSpanExporter(out=append("spans"), formatter=lambda span: span.to_json(indent=None) + "\n")
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()


@app.task(name="add")
def add(a, b):
    return a + b


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="fail")
def fail():
    raise ValueError("no stock")


@checks.register
def import_views(**_):
    """Define a task as late as one that only the URL configuration imports."""

    @app.task(name="from_views")
    def from_views():
        return "found"

    return []


def send():
    start_sentry()
    start_opentelemetry()
    with sentry_sdk.start_span(name="request"), trace.get_tracer("shop").start_as_current_span("request"):
        sentry_trace = sentry_sdk.get_traceparent().partition("-")[0]
        results = {"add": add.delay(2, 3), "fail": fail.delay()}
    results["from_views"] = app.send_task("from_views")
    results["chord"] = chord(add.s(n, n) for n in range(4))(total.s())
    (results["mail"],) = mail.send_mail("Your order", "It has shipped.", "shop@example.com", ["ann@example.com"])
    for result in results.values():
        result.get(TIMEOUT_S, propagate=False, interval=0.05)
    table = django.apps.apps.get_model("django_celery_results.TaskResult").objects
    rows = {name: table.values().get(task_id=result.id) for name, result in results.items()}
    print(json.dumps({"rows": rows, "sentry_trace": sentry_trace}, default=str))


if __name__ == "__main__":
    django.setup()
    if sys.argv[1] == "migrate":
        management.call_command("migrate", verbosity=0)
    else:
        send()
