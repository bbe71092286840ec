"""Read what the dashboard shows."""

import html
import re

from echomq import EchoMQ
from echomq.dashboard import Dashboard
from tests.support.web import asgi_client


async def read_overview(app: EchoMQ) -> str:
    async with EchoMQ(app.server) as viewer, asgi_client(dashboard := Dashboard(viewer, auth="none")) as client:
        page = await client.get("/")
        await dashboard.aclose()
    return html.unescape(re.sub("</?code>", "", page.text))
