"""Which jobs an erasure's filter selects: in any spelling, and in all of their data."""

import asyncio
import json
from typing import Any
from urllib.parse import quote

import pytest

from echomq import Context, EchoMQ, Secret, Worker
from echomq.features.admin.bulk.erasure.contents_sync import SyncContentSearch
from echomq.features.admin.search.filters import JobFilter
from echomq.testing import memory_app
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.dumps import contains, dump
from tests.support.servers import valkey_server

KEYS = ["11" * 32, "hash:" + "22" * 32]
ADDRESSES = ["Ada@Example.com", "grace@example.com"]
PLACES = ["log", "emit", "tokens", "step", "name", "progress", "result", "large result"]


def echo(text: Any) -> None: ...


def store(ctx: Context, user: int, place: str, then: str = "return") -> str | None:
    """Put an address, which is not among the job's arguments, into one place."""
    address = ADDRESSES[user]
    match place:
        case "log":
            ctx.log(f"mailing {address}")
        case "emit":
            ctx.emit({"to": [address]})
        case "tokens":
            for token in [*"." * 1100, *address]:
                ctx.emit(token, type="token")
        case "step":
            ctx.step("load", lambda: {"email": address})
        case "name":
            ctx.step(f"mail {address}", lambda: None)
        case "progress":
            ctx.progress(0.5, address)
        case "checkpoint":
            ctx.checkpoint(address)
    if then == "wait":
        ctx.wait_for_signal("never", timeout=3600)
    return {"result": address, "large result": "x " * 40_000 + address}.get(place)


async def store_async(ctx: Context, user: int) -> None:
    await ctx.astep("load", asyncio.sleep, 0, ADDRESSES[user])


@pytest.mark.parametrize("keys", [None, KEYS])
@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_finds_the_text_in_all_data_of_a_job(keys: list[str] | None, encoding: Any) -> None:
    with memory_app(EchoMQ(encryption_keys=keys)) as test:
        task = test.app.task(encoding=encoding)(store)
        unrecorded, in_async = test.app.task(name="unrecorded", history=False)(store), test.app.task(store_async)
        jobs: list[list[Any]] = [
            [
                *(task.enqueue(user, place) for place in PLACES),
                *(task.enqueue(user, place, "wait") for place in ("log", "step", "progress", "checkpoint")),
                task.options(tags=[f"user:{address}"]).enqueue(user, "tag"),
                unrecorded.enqueue(user, "log"),
                in_async.enqueue(user),
                task.enqueue(user, "signal", "wait"),
            ]
            for user, address in enumerate(ADDRESSES)
        ]
        for address, own in zip(ADDRESSES, jobs, strict=True):
            own[-1].signal("other", address)
        test.drain()
        assert test.app.inspector().count("contains:ada@example.com") == 0

        bulk = test.app.bulk()
        assert bulk.erase("contains:ada@example.com state:completed", dry_run=True).selected == len(PLACES) + 2
        assert bulk.erase("contains:ada@example.com").changed == len(jobs[0])
        assert bulk.erase("contains:ada@example.com").changed == 0
        assert bulk.erase("contains:GRACE@", dry_run=True).selected == len(jobs[1])


@pytest.mark.slow
def test_command_leaves_no_spelling_on_the_server() -> None:
    with valkey_server() as server, RawConnection(server.unix_path) as connection, EchoMQ(server.url) as app:
        task = app.task(store)
        jobs: list[Any] = [app.task(echo).enqueue(ADDRESSES[0])]
        jobs += [task.enqueue(user, place) for user in (0, 1) for place in ("log", "step", "large result")]
        jobs += task.enqueue_many([(0, "log")] * 300)  # The index of the output has several pages.
        with Worker(app):
            for job in jobs:
                job.result(timeout=30)
        app.bulk().cancel("contains:Ada@Example.com")

        assert cli(f"job erase contains:ada@example.com --yes --json --url {server.url}").data["changed"] == 304
        stored = b"\n".join(value for values in dump(connection).values() for value in values)
        assert [contains(stored, address.encode()) for address in ADDRESSES] == [False, True]


@pytest.mark.parametrize(
    ("stored", "wanted", "other"),
    [
        ("ZOË@example.com", "zoë@example.com", "zoe@example.com"),
        ("zoe\N{COMBINING DIAERESIS}@example.com", "ZOË@example.com", "zoe@example.com"),
        ("Straße 1", "STRASSE 1", "Strase 1"),
        ("İPEK IŞIK", "ipek \N{LATIN SMALL LETTER DOTLESS I}şik", "ipek isik"),
        ("ОЛЬГА", "ольга", "ольха"),
        (json.dumps({"to": "ZOË 𠮷田"}), "zoë 𠮷田", "zoë 吉田"),
        (json.dumps(json.dumps("Zoë")), "zoë", "zoé"),
        (r'"Ada\/\u0040Example"', "ada/@example", "ada@example"),
        (ascii("ZOË"), "zoë", "zoé"),
        (f"/users?email={quote('Zoë@example.com')}", "zoë@example.com", "zoe@example.com"),
        ("Zoë", r"zo\u00cb", r"zo\u00c9"),
    ],
)
def test_finds_every_spelling(stored: str, wanted: str, other: str) -> None:
    with memory_app() as test:
        test.app.task(echo).enqueue(stored)
        assert test.app.inspector().count(JobFilter(contains=wanted)) == 0
        assert [test.app.bulk().erase(JobFilter(contains=text)).changed for text in (other, wanted)] == [0, 1]


@pytest.mark.parametrize("condition", ["text=ada@example.com", "error:ada@example.com"])
def test_other_conditions_ignore_letter_case(condition: str) -> None:
    def fail(text: str) -> None:
        raise ValueError(text)

    with memory_app() as test:
        test.app.task(max_attempts=1)(fail).enqueue_many([(address,) for address in ADDRESSES])
        test.drain(raise_errors=False)
        assert test.app.inspector().count(condition) == 0
        assert test.app.bulk().erase(condition).changed == 1


def test_secret_in_output_cannot_be_guessed_by_its_parts() -> None:
    def leak(ctx: Context, code: Secret[str]) -> None:
        ctx.emit(code)

    with memory_app() as test:
        test.app.task(leak).enqueue("Swordfish7")
        test.drain()
        assert [test.app.bulk().erase(f"contains:{text}").changed for text in ("sword", "swordfish7")] == [0, 1]


def test_finds_the_step_of_a_job_that_completes_during_the_search(monkeypatch: pytest.MonkeyPatch) -> None:
    search = SyncContentSearch.search
    with memory_app() as test:
        job = test.app.task(store).options(tags=["mail"]).enqueue(0, "step", "wait")
        test.drain()
        job.signal("never")
        monkeypatch.setattr(SyncContentSearch, "search", lambda *args: (test.drain(), search(*args))[1])
        assert test.app.bulk().erase("tag:mail contains:ada@example.com").changed == 1


def test_other_letter_case_does_not_match_inside_a_word() -> None:
    with memory_app() as test:
        task = test.app.task(echo)
        task.enqueue_many([(text,) for text in ("ADA", "to:\\nada", "Adams", {"metadata": 1}, "Canada", "ADAMS")])
        assert test.app.bulk().erase("contains:Ada", dry_run=True).selected == 3
