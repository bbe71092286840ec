"""An application that configures logging and Sentry as its environment says."""

import inspect
import json
import logging
import logging.config
import os
import sys
from pathlib import Path
from typing import Any

from echomq import EchoMQ, Secret
from tests.faults.runtime.pinning import pin_default_jobs

FORMAT = "APP %(levelname)s %(name)s %(message)s"
CONSOLE: dict[str, Any] = {
    "version": 1,
    "formatters": {"app": {"format": FORMAT}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "app"}},
}

app = EchoMQ(queue="logged")

match os.environ.get("LOGGING_SETUP"):
    case "basic":
        logging.basicConfig(format=FORMAT, level=logging.WARNING)
    case "implicit":
        logging.warning("This calls basicConfig")
    case "root":
        logging.config.dictConfig({**CONSOLE, "root": {"handlers": ["console"], "level": "INFO"}})
    case "own logger":
        logging.config.dictConfig({**CONSOLE, "loggers": {"shop": {"handlers": ["console"]}}})
    case "echomq logger":
        logging.config.dictConfig({**CONSOLE, "loggers": {"echomq": {"handlers": ["console"]}}})
    case "loguru":
        from loguru import logger

        class InterceptHandler(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                frame, depth = inspect.currentframe(), 0
                while frame and (depth == 0 or frame.f_code.co_filename == logging.__file__):
                    frame, depth = frame.f_back, depth + 1
                logger.opt(depth=depth).log(record.levelname, record.getMessage())

        logger.configure(handlers=[{"sink": sys.stderr, "format": "APP {function} {message}"}])
        logging.basicConfig(handlers=[InterceptHandler()], level=logging.INFO, force=True)
    case "django":
        import django
        from django.conf import settings

        settings.configure(LOGGING={**CONSOLE, "loggers": {"shop": {"handlers": ["console"]}}})
        django.setup()

if "SENTRY_EVENTS" in os.environ:
    import sentry_sdk
    from sentry_sdk.envelope import Envelope

    class FileTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope: Envelope) -> None:
            if (event := envelope.get_event()) is not None:
                with Path(os.environ["SENTRY_EVENTS"]).open("a") as file:
                    file.write(json.dumps(event) + "\n")

    sentry_sdk.init("https://key@sentry.invalid/1", transport=FileTransport, auto_enabling_integrations=False)
    if os.environ.get("SENTRY_MIDDLEWARE"):
        from echomq.contrib.sentry import SentryMiddleware

        app.add_middleware(SentryMiddleware())


def charge_card(order: int) -> None:
    logging.getLogger("shop").warning("Charging order %d", order)
    raise ValueError(f"order {order} was declined")


@app.task(name="default", max_attempts=2, backoff=0)
def default(order: int) -> None:
    charge_card(order)


@app.task(name="secret", max_attempts=1)
def secret(order: Secret[str]) -> None:
    logging.getLogger("shop").warning("Charging order %s", order, extra={"card": order})
    raise ValueError(f"order {order} was declined")


@app.task(name="thread", max_attempts=2, backoff=0, executor="thread")
def thread(order: int) -> None:
    charge_card(order)


@app.task(name="process", max_attempts=2, backoff=0, executor="process")
def process(order: int) -> None:
    charge_card(order)


@app.task(name="coroutine", max_attempts=2, backoff=0)
async def coroutine(order: int) -> None:
    charge_card(order)


pin_default_jobs(app)
