"""Deliver each event to the endpoints of its tenant."""

import hmac
import json
import os
import time
from base64 import b64encode
from datetime import timedelta
from typing import Any

import httpx
from sqlalchemy import orm, select

from database import Endpoint, Event, Session
from echomq import Limit, RateLimited
from tasks import app

# Customers choose the URLs, so production needs a proxy that refuses internal addresses. See README.md.
HTTP = {"proxy": os.environ.get("WEBHOOK_PROXY"), "trust_env": False, "verify": httpx.create_ssl_context()}

app.limits("webhooks", lane_rate="20/s")  # for each tenant


@app.task(
    queue="webhooks",
    limit=Limit(concurrency=4, key="endpoint_id"),
    backoff=[5, 300, 1800, 7200],
    max_attempts=8,
    timeout=15,
    expires_in=timedelta(days=3),
)
def deliver(endpoint_id: int, event_id: int) -> None:
    with Session() as session:
        endpoint = session.get_one(Endpoint, endpoint_id)
        body = json.dumps(session.get_one(Event, event_id).payload)
    headers = sign(endpoint.secret, f"event_{event_id}", body)
    try:
        with httpx.stream("POST", endpoint.url, content=body, headers=headers, timeout=5, **HTTP) as response:
            if response.status_code in (429, 503):
                raise RateLimited(response.headers.get("Retry-After"), scope="key")
            response.raise_for_status()  # Also for a redirect, which is not followed.
    except httpx.TransportError as error:
        raise RateLimited(60, scope="key") from error


def publish(session: orm.Session, tenant_id: int, payload: dict[str, Any]) -> None:
    session.add(event := Event(tenant_id=tenant_id, payload=payload))
    session.flush()  # Assigns the id.
    endpoint_ids = session.scalars(select(Endpoint.id).filter_by(tenant_id=tenant_id))
    deliver.options(lane=tenant_id).enqueue_many((each, event.id) for each in endpoint_ids)


def sign(secret: bytes, message_id: str, body: str) -> dict[str, str]:
    """Return the headers of a request, as the Standard Webhooks specification defines them."""
    timestamp = str(int(time.time()))
    signature = hmac.digest(secret, f"{message_id}.{timestamp}.{body}".encode(), "sha256")
    return {
        "Content-Type": "application/json",
        "Webhook-Id": message_id,
        "Webhook-Timestamp": timestamp,
        "Webhook-Signature": f"v1,{b64encode(signature).decode()}",
    }
