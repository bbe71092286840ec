"""The protocol tour: its recordings, its pages and the command."""

import asyncio
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import httpx
import pytest

from echomq import EchoMQ
from echomq.cli.permissions import Role
from echomq.connector.options import ConnectionOptions
from echomq.dashboard.tour import Tour, figures
from echomq.dashboard.tour import app as tour_app
from echomq.dashboard.tour.chapters import CHAPTERS
from echomq.dashboard.tour.listing import Mark, build_listings
from echomq.dashboard.tour.play import ACTIONS, PlayState, advance
from echomq.dashboard.tour.scratch import KEY_TTL_MS, ScratchQueue, open_scratch_queue
from echomq.dashboard.tour.steps import Step, record
from echomq.protocol import Claimed
from echomq.protocol.claim.calls import CLAIM
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.scripts import load_script
from tests.support.acl import role_rules
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, free_port, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, Subprocess, environ_without_settings
from tests.support.tour import EXPECTED_STEPS, assert_every_chapter_works, run_chapter, summarize


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    """A server without the module, whose script cache is left alone."""
    with valkey_server(tcp=True, exclusive=True) as started:
        yield started


@pytest.fixture(autouse=True)
def _empty_server(server: RealServer) -> None:
    call(server, "FLUSHALL")


@pytest.fixture
async def client(server: RealServer) -> AsyncIterator[httpx.AsyncClient]:
    async with open_tour(server.url) as opened:
        yield opened


def call(server: RealServer, *parts: str | bytes) -> Any:
    with RawConnection(server.unix_path) as connection:
        return connection.execute(*parts)


def queue_keys(server: RealServer) -> list[bytes]:
    return [key for key in call(server, "KEYS", "*") if key not in (b"{emq}:version", b"{emq}:data_version")]


def open_tour(url: str) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(Tour(ConnectionOptions(url=url), server="the test server"))
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", follow_redirects=True)


async def rerun(client: httpx.AsyncClient, slug: str, **fields: object) -> httpx.Response:
    await client.get("/")
    return await client.post(f"/{slug}/runs", data={"csrf_token": client.cookies["echomq_csrf"], **fields})


def scratch_queue_of(response: httpx.Response) -> str:
    assert response.status_code == 200
    (name,) = set(re.findall(r"emq:\{(tour-\w+)\}", response.text))
    return str(name)


# Recordings


@pytest.mark.slow
async def test_every_step_has_its_verdict_and_key_changes_and_other_keys_are_untouched(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        app.task_by_name("report", queue="tour").enqueue()
    before = {key: (call(server, "DUMP", key), call(server, "PEXPIRETIME", key)) for key in queue_keys(server)}
    await assert_every_chapter_works(server.url)
    assert {key: (call(server, "DUMP", key), call(server, "PEXPIRETIME", key)) for key in queue_keys(server)} == before


@pytest.mark.slow
async def test_steps_are_the_same_with_the_module(module_server: RealServer) -> None:
    await assert_every_chapter_works(module_server.url)


@pytest.mark.slow
async def test_worker_role_is_enough_with_resp2_and_a_namespace(server: RealServer) -> None:
    call(server, "ACL", "SETUSER", "reader", *role_rules(Role.WORKER), "resetkeys", "~emq:{shop..*", "~{emq}:*")
    options = ConnectionOptions(url=server.tcp_url.replace("//", "//reader:secret@"), resp=2)
    for chapter in CHAPTERS:
        recording = await record(chapter, options, namespace="shop")
        assert [*map(summarize, recording.steps)] == EXPECTED_STEPS[chapter.slug]
    assert queue_keys(server) == []


@pytest.mark.slow
async def test_every_key_on_the_server_is_shown_and_expires(server: RealServer) -> None:
    """Fails if a script starts to write a key that the tour does not know, which it would also fail to delete."""
    for chapter in CHAPTERS:

        async def play(queue: ScratchQueue, chapter: Any = chapter, **inputs: object) -> AsyncIterator[Step]:
            async for step in chapter.play(queue, **inputs):
                keys = queue_keys(server)
                assert {key.removeprefix(queue.keys.base).decode() for key in keys} == set(step.exchange.after)
                assert all(0 < call(server, "PTTL", key) <= KEY_TTL_MS for key in keys)
                yield step

        await record(replace(chapter, play=play), ConnectionOptions(url=server.url))


@pytest.mark.parametrize("error", [RuntimeError, asyncio.CancelledError])
async def test_interrupted_chapter_deletes_its_keys(server: RealServer, error: type[BaseException]) -> None:
    async def play(queue: ScratchQueue) -> AsyncIterator[Step]:
        yield Step("", "", await queue.run(enqueue, queue.mint(), b"x"))
        assert queue_keys(server)
        raise error

    with pytest.raises(error):
        await record(replace(CHAPTERS[0], play=play, inputs=()), ConnectionOptions(url=server.url))
    assert queue_keys(server) == []


async def test_claim_shows_the_command_as_sent_and_the_deadline_as_the_score(server: RealServer) -> None:
    recording = await run_chapter(server.url, "claim", lease_ms=1234)
    earlier, exchange = (step.exchange for step in recording.steps[:2])
    assert isinstance(exchange.verdict, Claimed)
    assert exchange.python == "claim(keys, lease_ms=1234)"
    assert exchange.command == f"EVALSHA {load_script(CLAIM, standalone=True).sha1.decode()} 3"
    base = recording.keys.base.decode()
    assert [(argument.position, argument.name, argument.value) for argument in exchange.arguments] == [
        ("KEYS[1]", "pending_key", f"{base}pending"),
        ("KEYS[2]", "active_key", f"{base}active"),
        ("KEYS[3]", "base_key", base),
        ("ARGV[1]", "lease_ms", "1234"),
    ]
    ((job_id, deadline),) = exchange.after["active"].entries
    assert job_id == str(exchange.verdict.job_id) == earlier.after["pending"].entries[0][0]
    assert earlier.now_ms <= int(deadline) - 1234 <= exchange.now_ms


async def test_native_claim_differs_only_as_the_text_says(module_server: RealServer) -> None:
    step = (await run_chapter(module_server.url, "native")).steps[-1]
    script, native = step.compare_with, step.exchange
    assert script is not None
    assert (script.is_native, native.command) == (False, "EMQ.CLAIM")
    assert native.reply == script.reply
    assert native.after.keys() == script.after.keys()
    extra = {
        entry for name, key in native.after.items() for entry in set(key.entries) - set(script.after[name].entries)
    }
    assert {name for name, _ in extra if not name.startswith("JOB")} == {"claimed_at"}


async def test_native_step_shows_no_comparison_without_the_module(server: RealServer) -> None:
    step = (await run_chapter(server.url, "native")).steps[-1]
    assert (step.compare_with, step.exchange.command.split()[0]) == (None, "EVALSHA")
    assert "not available" in step.title


async def test_native_step_reports_the_fallback_if_the_user_may_not_use_the_module(module: str) -> None:
    with valkey_server("--loadmodule", module, tcp=True) as server:
        call(server, "ACL", "SETUSER", "reader", *role_rules(Role.WORKER))
        step = (await run_chapter(server.tcp_url.replace("//", "//reader:secret@"), "native")).steps[-1]
    assert (step.compare_with, step.exchange.command) == (None, "EVAL <script> 3")


async def test_lanes_take_turns_until_each_is_empty(server: RealServer) -> None:
    steps = (await run_chapter(server.url, "lanes", acme=3, globex=1, initech=2)).steps
    exchanges = [exchange for step in steps[2:] for exchange in (*step.lead_up, step.exchange)]
    served = [exchange.verdict.lane for exchange in exchanges if isinstance(exchange.verdict, Claimed)]
    assert served == ["acme", "globex", "initech", "acme", "initech", "acme"]


async def test_share_serves_and_charges_the_lanes_as_the_text_says(server: RealServer) -> None:
    steps = (await run_chapter(server.url, "share")).steps
    jobs = figures.claimed_jobs(exchange for step in steps for exchange in (*step.lead_up, step.exchange))
    assert [job.lane for job in jobs] == ["acme", *["globex"] * 4, "acme", "initech"]
    assert [figures.used_ms(step.exchange.after, step.accounts) for step in steps] == [
        {"acme": 1000, "globex": 0},
        {"acme": 3000, "globex": 1000},
        {"acme": 3000, "globex": 1600},
        {"acme": 6000, "globex": 3200},
        {"acme": 6000, "globex": 3200, "initech": 4000},
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "inputs", [{}, {"initech_weight": 2}, {"acme_ms": 200, "acme_weight": 5, "initech_ms": 2500}], ids=str
)
async def test_ring_divides_starts_and_share_divides_time_with_no_idle_slot(
    server: RealServer, inputs: dict[str, int]
) -> None:
    (step,) = (await run_chapter(server.url, "compare", **inputs)).steps
    ring, share = step.timelines
    turns = [lane for lane, tenant in ring.tenants.items() for _ in range(tenant.weight)]
    assert [span.lane for span in ring.spans] == list(islice(cycle(turns), len(ring.spans)))
    assert max(abs(ring.share(lane) - ring.fair_share(lane)) for lane in ring.tenants) > 0.3
    assert max(abs(share.share(lane) - share.fair_share(lane)) for lane in share.tenants) < 0.05
    for timeline in step.timelines:
        for slot in range(timeline.slots):
            spans = [span for span in timeline.spans if span.slot == slot]
            assert [*(span.start_ms for span in spans), timeline.duration_ms] == [0, *(span.end_ms for span in spans)]
    assert queue_keys(server) == []


async def test_keys_of_unrecorded_calls_expire_and_are_deleted(server: RealServer) -> None:
    async with open_scratch_queue(ConnectionOptions(url=server.url)) as queue:
        await queue.run_unrecorded(enqueue(queue.keys, queue.mint(), b"x", lane="acme"))
        assert {0 < call(server, "PTTL", key) <= KEY_TTL_MS for key in queue_keys(server)} == {True}
    assert queue_keys(server) == []


# Listings


def test_mark_covers_its_lines_and_the_listing_has_the_whole_file() -> None:
    (listing,) = build_listings(CLAIM, [Mark("claim.lua", "if not served then", "note", last="end")])
    source = next(Path(tour_app.__file__).parents[2].glob("protocol/*/claim.lua")).read_text().splitlines()
    lines = [line for section in listing.sections for line in section.lines]
    assert [line.number for line in lines] == [n for n, text in enumerate(source, 1) if "--@use" not in text]
    assert all(line.html.striptags() == " ".join(source[line.number - 1].split()) for line in lines)
    assert [line.html.striptags()[:4] for line in lines if line.is_marked] == ["if n", "retu", "end"]
    assert not any(line.is_marked for section in listing.sections if section.is_folded for line in section.lines)


@pytest.mark.parametrize(
    "mark",
    [
        Mark("claim.lua", "ZPOPMIN", "gone"),
        Mark("claim.lua", "redis.call", "ambiguous"),
        Mark("claim.lua", "while from", "no end", last="ZPOPMIN"),
        Mark("lib/create_job.lua", "'HLEN'", "not included"),
    ],
    ids=lambda mark: mark.note,
)
def test_mark_that_no_longer_fits_the_script_is_an_error(mark: Mark) -> None:
    with pytest.raises(LookupError):
        build_listings(CLAIM, [mark])


# Pages


@pytest.mark.parametrize(
    ("slug", "inputs"),
    [
        *((chapter.slug, {}) for chapter in CHAPTERS),
        ("verdicts", {"kind": "JOB"}),
        ("claim", {"lease_ms": 1}),
        ("retries", {"max_attempts": 1}),
        ("lanes", {"acme": 6, "globex": 1, "initech": 1}),
    ],
    ids=str,
)
@pytest.mark.slow
async def test_every_step_finds_its_lines_in_the_shipped_scripts(
    client: httpx.AsyncClient, slug: str, inputs: dict[str, object]
) -> None:
    """If this fails after a change to a script, update the marks and the text in dashboard/tour/."""
    response = await rerun(client, slug, **inputs)
    while True:
        assert response.status_code == 200
        assert ("<mark>" in response.text) == ("EVALSHA" in response.text)
        href = re.findall(r'rel="next"[^>]* href="(.+?)"', response.text)[0]
        if not href.startswith(f"/{slug}/"):
            break
        response = await client.get(href)


async def test_get_requests_run_a_chapter_only_once(client: httpx.AsyncClient, server: RealServer) -> None:
    first = await asyncio.gather(*(client.get(f"/claim/{step}") for step in (1, 2, 3)))
    call(server, "CONFIG", "RESETSTAT")
    later = [await client.get(path) for path in ("/claim/last", "/claim/1?run=x", "/claim/1?lease_ms=5")]
    assert len({scratch_queue_of(response) for response in (*first, *later)}) == 1
    assert b"cmdstat_eval" not in call(server, "INFO", "commandstats")


async def test_own_run_keeps_its_address_until_it_is_evicted(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tour_app, "MAX_RERUNS", 2)
    default = scratch_queue_of(await client.get("/enqueue/1"))
    own = await rerun(client, "enqueue", payload="<b>mine</b>", step=4)
    assert own.url.path == "/enqueue/4"
    assert ("&lt;b&gt;mine" in own.text, "<b>" in own.text) == (True, False)
    await rerun(client, "enqueue")
    assert scratch_queue_of(await client.get(own.url)) == scratch_queue_of(own) != default
    await rerun(client, "enqueue")
    evicted = await client.get(own.url)
    assert (scratch_queue_of(evicted), evicted.url.path) == (default, "/enqueue/4")
    assert "no longer available" in evicted.text


async def test_address_from_before_a_restart_leads_to_the_nearest_step(client: httpx.AsyncClient) -> None:
    response = await client.get("/retries/7?run=tour-00000000")
    assert (response.status_code, response.url.path) == (200, "/retries/3")


async def test_bad_requests_get_a_client_error(client: httpx.AsyncClient) -> None:
    for path in ("/nothing/1", "/enqueue/0", "/enqueue/6", "/enqueue/x", f"/enqueue/{'9' * 30}"):
        assert (await client.get(path)).status_code == 404, path
    for slug, name, value in [
        ("leases", "lease_ms", 3001),
        ("leases", "lease_ms", "²"),
        ("lanes", "acme", 0),
        ("compare", "acme_ms", 199),
        ("compare", "acme_weight", 6),
        ("verdicts", "kind", "{x}"),
        ("enqueue", "payload", "x" * 81),
        ("enqueue", "step", -1),
    ]:
        response = await rerun(client, slug, **{name: value})
        assert (response.status_code, f"{name} must be" in response.text) == (400, True)


async def test_other_sites_cannot_run_chapters_or_read_pages(client: httpx.AsyncClient) -> None:
    assert (await client.get("/enqueue/runs")).status_code == 405
    assert (await client.post("/enqueue/runs")).status_code == 403
    assert (await client.get("/enqueue/1", headers={"Host": "attacker.example"})).status_code == 400


@pytest.mark.slow
async def test_chapter_that_failed_runs_again_when_the_server_is_back() -> None:
    with valkey_server() as server:
        server.stop()
        async with open_tour(f"{server.url}?socket_timeout=0.2") as client:
            assert (await client.get("/enqueue/1")).status_code == 503
            server.start()
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while (await client.get("/enqueue/1")).status_code != 200:  # The short timeout can expire under load.
                    pass


# Free play


async def press(client: httpx.AsyncClient, page: httpx.Response, action: str) -> httpx.Response:
    return await client.post(page.url, data={"csrf_token": client.cookies["echomq_csrf"], "action": action})


def outcome_of(page: httpx.Response) -> tuple[str, str]:
    """Return the heading and the name of the decoded verdict."""
    return re.findall(r"<h1>(.+?)</h1>", page.text)[0], re.findall(r'verdict \w+"><strong>(\w+)', page.text)[0]


@pytest.mark.parametrize(
    ("actions", "titles"),
    [
        ("complete expire claim wrong_kind enqueue_again", "Gone, Nothing to reap, Empty, Wrong kind, Enqueued"),
        (
            "enqueue complete enqueue_again claim complete enqueue_again",
            "Enqueued, Stale, Duplicate, Claimed, Completed, Enqueued",
        ),
        ("enqueue claim expire claim complete complete", "Enqueued, Claimed, Reaped, Claimed, Stale, Completed"),
        ("enqueue claim expire complete claim", "Enqueued, Claimed, Reaped, Completed, Empty"),
    ],
    ids=["empty queue", "duplicates", "fenced", "late completion"],
)
async def test_free_play_reports_the_verdict_and_leaves_no_keys(
    client: httpx.AsyncClient, server: RealServer, actions: str, titles: str
) -> None:
    verdicts = {"Nothing to reap": "Reaped", "Wrong kind": "ServerError"}
    page = await client.get("/play")
    for action, title in zip(actions.split(), titles.split(", "), strict=True):
        page = await press(client, page, action)
        assert outcome_of(page) == (title, verdicts.get(title, title))
        assert queue_keys(server) == []


@pytest.mark.slow
async def test_free_play_restores_exactly_the_keys_that_it_shows(server: RealServer) -> None:
    """The worker role is enough, and each transition finds what the previous one left."""
    call(server, "ACL", "SETUSER", "reader", *role_rules(Role.WORKER))
    options, state = ConnectionOptions(url=server.tcp_url.replace("//", "//reader:secret@")), PlayState()
    for name in ("enqueue", "enqueue", "enqueue", "claim", "claim", "complete", "expire", "claim"):
        state = await advance(state, ACTIONS[name], options, None)
        assert (await advance(state, ACTIONS["wrong_kind"], options, None)).snapshot == state.snapshot
    assert [job.token for job in state.claims] == [1, 2]


async def test_earlier_page_of_free_play_can_be_continued_concurrently(client: httpx.AsyncClient) -> None:
    enqueued = await press(client, await client.get("/play"), "enqueue")
    pages = await asyncio.gather(*(press(client, enqueued, "claim") for _ in range(3)))
    assert [outcome_of(page)[1] for page in pages] == ["Claimed"] * 3


async def test_free_play_is_bounded(client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tour_app, "MAX_RERUNS", 1)
    monkeypatch.setattr(tour_app, "MAX_ACTIONS", 2)
    first = await press(client, await client.get("/play"), "enqueue")
    assert (await press(client, first, "obliterate")).status_code == 400
    second = await press(client, first, "claim")
    assert outcome_of(await press(client, second, "complete")) == outcome_of(second)
    assert "no longer available" in (await press(client, first, "claim")).text


# The command


@asynccontextmanager
async def tour_process(**environ: str) -> AsyncIterator[tuple[Subprocess, httpx.AsyncClient]]:
    inherited = environ_without_settings()
    command = [sys.executable, "-m", "echomq", "tour", "--port", "0", "--no-open"]
    process = Subprocess(
        await asyncio.create_subprocess_exec(
            *command, env={**inherited, **environ}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
    )
    try:
        url = await process.wait_for_match(process.out, lambda line: line.startswith("http://127.0.0.1:"), "its URL")
        async with httpx.AsyncClient(base_url=url, timeout=WAIT_TIMEOUT_S, trust_env=False) as client:
            yield process, client
    finally:
        process.signal(signal.SIGKILL)
        await process.exit_code()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.extended)])
async def test_signal_during_a_chapter_leaves_no_keys(server: RealServer, number: signal.Signals) -> None:
    async def keep_running(client: httpx.AsyncClient) -> None:
        with suppress(httpx.TransportError):
            while True:
                await rerun(client, "leases", lease_ms=1000)

    async with tour_process(ECHOMQ_URL=server.url) as (process, client), asyncio.timeout(WAIT_TIMEOUT_S):
        reader = asyncio.create_task(keep_running(client))
        while not any(key.endswith(b":active") for key in queue_keys(server)):  # noqa: ASYNC110 - polls the server
            await asyncio.sleep(0.01)
        process.signal(number)
        assert await process.exit_code() == 0
        await reader
    assert queue_keys(server) == []


@pytest.mark.extended
async def test_command_uses_the_embedded_server_without_a_url(tmp_path: Path) -> None:
    async with tour_process(ECHOMQ_HOME=str(tmp_path)) as (process, client):
        response = await client.get("/native/2")
        assert (response.status_code, "the embedded server" in response.text) == (200, True)
        process.signal(signal.SIGTERM)
        assert await process.exit_code() == 0


def test_command_fails_at_once_if_the_server_is_unreachable() -> None:
    port = free_port()
    result = cli(f"tour --port 0 --no-open --url valkey://127.0.0.1:{port}", code=1)
    assert (result.stdout, str(port) in result.stderr) == ("", True)
