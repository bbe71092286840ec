"""The task, which is the same for every queue, and the libraries that its module imports."""

import os
import time
from pathlib import Path

import boto3
import openai
import pandas as pd
import stripe
from django.template import Context, Template
from django.urls import reverse

CLIENTS = boto3.client, openai.OpenAI, stripe.StripeClient


def record(event: str) -> None:
    """Append an event to the file that the benchmark reads."""
    with Path(os.environ["BENCH_DIRECTORY"], "events").open("a", encoding="ascii") as file:
        file.write(f"{event}\n")


def work(seconds: float) -> None:
    """Render a small report, and wait as for an API. The file `release` ends the wait early."""
    record("started")
    if seconds:
        totals = pd.DataFrame({"day": [number % 7 for number in range(200)], "amount": range(200)}).groupby("day").sum()
        values = {"link": reverse("wagtailadmin_home"), "totals": totals["amount"].tolist()}
        Template("{{ link }}{% for total in totals %} {{ total }}{% endfor %}").render(Context(values))
    deadline = time.monotonic() + seconds
    release = Path(os.environ["BENCH_DIRECTORY"], "release")
    while (remaining := deadline - time.monotonic()) > 0 and not release.exists():
        time.sleep(min(remaining, 0.2))  # Dramatiq cannot interrupt a sleep.
    record("finished")


record("imported")
