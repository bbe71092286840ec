"""What the server keeps of the arguments whose names are on the list of credentials."""

import re
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from echomq import BatchItem, Context, EchoMQ, Limit, Retry, Worker
from echomq._redaction import REDACTED
from echomq.app import state_of
from echomq.serialization import credentials
from echomq.serialization.celery_calls import read_celery_arguments, summarize_celery_call
from echomq.testing import memory_app
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.dumps import contains, dump
from tests.support.servers import valkey_server
from tests.support.topologies import wait_until

SECRET = "swordfish-of-ada"
KEYS = ["11" * 32, "hash:" + "22" * 32]


@dataclass
class Login:
    user: str
    password: str


def use(ctx: Context, text: str) -> None:
    ctx.log(f"using {text}")
    ctx.progress(0.5, f"using {text}")
    if ctx.attempt == 1:
        raise Retry(delay=0) from ValueError(f"rejected {text}")


def log_in(ctx: Context, user: str, password: str) -> str:
    ctx.step("check", lambda: {"accepted": password})
    use(ctx, password)
    return user


async def log_in_async(ctx: Context, user: str, password: str) -> str:
    use(ctx, password)
    return user


def log_in_all(ctx: Context, logins: list[Login], padding: str = "") -> str:
    ctx.step("check", lambda: logins[0].password)
    use(ctx, logins[0].password)
    return logins[0].user


def accept(**values: Any) -> None: ...


@pytest.mark.slow
def test_no_copy_remains_on_the_server() -> None:
    with valkey_server() as server, RawConnection(server.unix_path) as connection, EchoMQ(server.url) as app:
        plain, nested = app.task(log_in), app.task(log_in_all)
        packed = app.task(name="packed", encoding="msgpack")(log_in_all)
        zipped = app.task(name="zipped", compression="zlib")(log_in_all)
        with EchoMQ(server.url) as producer:
            by_name = producer.task_by_name(plain.name, queue="default").enqueue("ada", SECRET).job_id

        @app.batch_task(max_size=1)
        def together(items: list[BatchItem[Login]]) -> None: ...

        logins = [Login("ada", SECRET)]
        jobs: list[Any] = [
            plain.handle(by_name),
            plain.enqueue("ada", SECRET),
            plain.enqueue(password=SECRET, user="ada"),
            app.task(log_in_async).enqueue("ada", SECRET),
            *(task.enqueue(logins, "x" * size) for task in (nested, packed, zipped) for size in (0, 100_000)),
            together.enqueue(logins[0]),
            app.task(accept).enqueue(headers={"Authorization": SECRET}, smtpPassword=SECRET.encode()),
            chain(plain.node("ada", SECRET), plain.node(password=SECRET)).enqueue(),
        ]
        with Worker(app):
            assert {job.result(timeout=30) for job in jobs} == {"ada", None}
            wait_until(lambda: app.inspector().count("state:completed") == len(jobs) + 1)

        stored = dump(connection).items()
        assert [key for key, values in stored if contains(b"\n".join(values), SECRET.encode())] == []
        refused = cli(f"job rerun {jobs[0].job_id} --yes --url {server.url}", code=3)
        assert f"`password` of {plain.name}" in refused.stderr
        assert app.inspector().count("tag:rerun") == 0


@pytest.mark.parametrize("keys", [None, KEYS])
@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_rerun_is_refused_and_names_the_argument(keys: list[str] | None, encoding: Any) -> None:
    with memory_app(EchoMQ(encryption_keys=keys)) as test:

        @test.app.task(name="call", encoding=encoding)
        def call(
            user: Any, api_key: str | None = None, password: str = "", *, reset_password: bool = False
        ) -> None: ...

        kept = {"page_token": "p", "tenant_key": "t", "api_key_id": 7, "has_password": True, "password": {"min": 8}}
        jobs = {
            "api_key": call.enqueue("ada", SECRET, "", reset_password=True),
            "user.logins.0.X-Api-Key": call.enqueue({"name": "ada", "logins": [{"X-Api-Key": SECRET}]}),
        }
        rerunnable = call.enqueue(kept, None, "", reset_password=True)
        test.drain()

        for name, job in jobs.items():
            result = test.app.bulk().rerun([job.job_id])
            assert (result.changed, result.skipped, re.findall("`(.*?)`", str(result.notes))) == (
                0,
                {"secret": 1},
                [name],
            )
        assert test.app.bulk().rerun([rerunnable.job_id]).changed == 1
        first, second = (test.app.history().get(job.job_id) for job in jobs.values())
        assert first is not None
        assert second is not None
        assert first.arguments == {"user": "ada", "api_key": REDACTED, "password": "", "reset_password": True}
        assert second.arguments == {"user": {"name": "ada", "logins": [{"X-Api-Key": REDACTED}]}}


def test_credential_can_be_the_key_of_a_limit_and_the_result_of_a_node() -> None:
    with memory_app() as test:

        @test.app.task
        def fetch() -> str:
            return SECRET

        @test.app.task(limit=Limit(concurrency=1, key="access_token"))
        def call(access_token: str) -> int:
            return len(access_token)

        job = call.enqueue(SECRET)
        workflow = chain(fetch.node(), call.node()).enqueue()
        test.drain()
        assert job.result() == workflow.result() == len(SECRET)


@pytest.mark.parametrize("name", ["status_key", "password"])
@pytest.mark.parametrize("is_async", [False, True])
def test_filter_matches_an_error_that_contains_a_hidden_word(name: str, *, is_async: bool) -> None:
    def fail(**values: str) -> None:
        raise RuntimeError("a timeout")

    async def fail_async(**values: str) -> None:
        fail()

    with memory_app() as test:
        function: Any = fail_async if is_async else fail
        test.app.task(max_attempts=1)(function).enqueue(**{name: "time"})
        test.drain(raise_errors=False)
        assert test.app.inspector().count('error:"RuntimeError: a timeout"') == 1


def test_recorded_celery_arguments_lose_their_credentials() -> None:
    message = '{"parameters":["user","password"],"record_arguments":true}'
    call = {"celery_id": "1", "args": f"('ada', '{SECRET}', 7)", "kwargs": "{'page_token': 'p'}", "message": message}
    summary = summarize_celery_call(msgspec.json.encode({"task": "t", "args": call}))
    assert summary is not None
    arguments = read_celery_arguments(msgspec.json.decode(summary)["args"])
    assert arguments == {"user": "ada", "password": REDACTED, "*": [7], "page_token": "p"}


@pytest.mark.parametrize("encode", [msgspec.json.encode, msgspec.msgpack.encode])
def test_every_documented_name_is_found_in_every_style(encode: Any) -> None:
    page = (Path(__file__).parents[4] / "docs/security.md").read_text("utf-8")
    names = re.findall("`(.*?)`", page.partition("need no declaration")[2].partition("\n\n")[0])
    assert sorted(names) == sorted([*credentials._ENDINGS, credentials._HEADER])
    for name in [*names, "new_password2", "stripe_secret_key"]:
        for style in (name, name.upper(), name.title().replace("_", "-"), name.title().replace("_", "")):
            assert credentials.read_credentials(encode({"task": "t", "args": {"a": {style: SECRET}}})) == [SECRET]


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize("keys", [None, KEYS])
def test_completed_workflow_keeps_no_payload_with_a_nested_credential(encoding: Any, keys: list[str] | None) -> None:
    def nested(login: Login) -> None: ...

    def keywords(**options: str) -> None: ...

    with memory_app(EchoMQ(encryption_keys=keys)) as test:
        first, second = (test.app.task(encoding=encoding)(each) for each in (nested, keywords))
        workflow = chain(first.node(Login("ada", SECRET)), second.node(smtp_password=SECRET)).enqueue()
        key = test.app.jobs("default").keys.base + f"workflow:{workflow.workflow_id}".encode()
        read_nodes = partial(state_of(test.app).session.sync.command, "HMGET", key, "p0", "p1")
        assert str(read_nodes()).count("task") == 2
        test.drain()
        assert "task" not in str(read_nodes())


@pytest.mark.parametrize("arguments", [{"is_secret": 7}, {"isSecret": 1}, {"reset_password": "True"}])
def test_flag_is_no_credential(arguments: dict[str, object]) -> None:
    assert credentials.drop_credentials({"body": arguments}) == ({"body": arguments}, {})
