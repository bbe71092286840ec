"""The recipe on the page about workers finds a leak, in threads and in task processes."""

import re
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.docs.pages import files_of, page
from tests.faults.runtime.helpers import start_worker
from tests.support.servers import valkey_server

APPLICATION = """
from echomq import EchoMQ
from leaks import LeakReport

app = EchoMQ(task_defaults={defaults!r})
app.add_middleware(LeakReport())
CACHE = []

@app.task(name="innocent")
def innocent() -> None:
    temporary = bytes(200_000)

@app.task(name="leaky")
def leaky() -> None:
    CACHE.append(bytes(100_000))
"""


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["thread", None])
async def test_reports_show_the_leaking_line_and_its_growth(tmp_path: Path, executor: str | None) -> None:
    (tmp_path / "leaks.py").write_text(files_of(page("docs/workers.md"))["leaks.py"], encoding="utf-8")
    (tmp_path / "shop.py").write_text(
        APPLICATION.format(defaults={"executor": executor} if executor else {}), encoding="utf-8"
    )
    with valkey_server() as server:
        async with EchoMQ(server.url) as app:
            for name in ("innocent", "leaky") * 100:
                await app.task_by_name(name).aenqueue()
        async with start_worker(server.url, "--no-log-completed", app="shop:app", cwd=tmp_path, POOLED="1") as worker:
            await worker.wait_for_output("CACHE.append", times=2)
            reports = [await worker.wait_for_output("KiB held by", times=times) for times in (1, 2)]
    first, second = (int(re.findall(r"\d+", report)[0]) for report in reports)
    assert first < second
