"""Redaction of job data."""

import json
import logging
import random
import re
from typing import Any
from unittest import mock

import pytest

from echomq import _redaction as redaction
from echomq._redaction import REDACTED, HeuristicLogFilter, Redactor, redact
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.telemetry.log import log_job_event
from echomq.errors import InvalidOptionError
from echomq.protocol.records import Token
from echomq.serialization.secrets import redactor_for
from tests.support.state import make_job_id


@pytest.mark.parametrize(
    "name", ["password", "new_passwd", "accessToken", "X-Api-Key", "client_secret", "Authorization", "CVV", b"token"]
)
def test_sensitive_names_are_hidden_at_any_depth(name: Any) -> None:
    shown = Redactor()("t", {name: "s", "users": [({name: {"a": "s"}, "id": 1},)]})
    assert shown == {name: REDACTED, "users": [({name: REDACTED, "id": 1},)]}


def test_ordinary_names_stay_visible() -> None:
    values = {"max_tokens": 5, "author": "a", "key": "k", "secretary": "s", "url": "https://a.example:8/b?page=2"}
    assert Redactor()("t", values) == values


def test_words_of_a_name_are_matched() -> None:
    names = "pin db_pass tokens apiKey OTPs cvv2 sentryDSN PIN_CODE smtp.pwd refresh_tokens AccountKey basic_auth"
    values = dict.fromkeys([*names.split(), "token_value", "recovery_codes", "connectionString"], "s")
    assert redact(values) == dict.fromkeys(values, REDACTED)
    assert Redactor()("t", {"pin": 1234}) == {"pin": REDACTED}


def test_names_that_only_contain_a_sensitive_word_stay_visible() -> None:
    names = "shipping passenger bypass keyword pin_id pinned token_count max_tokens sort_key footprint status_code"
    values = {**dict.fromkeys(names.split(), "s"), "tokens": 5, "cached_tokens": 7, "sig": 15}
    assert redact(values) == values


@pytest.mark.parametrize(
    "prefix", ["AKIA", "ghp_", "github_pat_", "xoxb-", "sk_live_", "sk-proj-", "AIza", "glpat-", "whsec_", "hf_"]
)
def test_token_is_recognized_by_its_prefix(prefix: str) -> None:
    token = prefix + "A1B2" * (4 if prefix == "AKIA" else 9)
    assert redact([token, f"rejected {token}.", prefix]) == [REDACTED, f"rejected {REDACTED}.", prefix]


def test_key_of_any_service_is_hidden_unless_it_looks_something_up() -> None:
    hidden = dict.fromkeys(["stripe_key", "mailgunKey", "OPENAI_KEY", "x-algolia-key", "maps_keys"], "s")
    assert redact(hidden) == dict.fromkeys(hidden, REDACTED)
    names = "cache_key idempotency_key s3_key object_keys routingKey public_key monkey key"
    shown = {**dict.fromkeys(names.split(), "s"), "customer_key": 17}
    assert redact(shown) == shown


def bind(arguments: dict[str, Any], hook: Any = None) -> Redactor:
    return redactor_for(json.dumps({"task": "t", "args": arguments}).encode(), Redactor(hook))


@pytest.mark.parametrize(
    ("arguments", "marked"),
    [
        ({"pin": 123}, "wrong «123» in line 1234"),
        ({"password": "pass"}, "no «pass», and token=«other»"),
        ({"password": "a b"}, "password=«a b» failed"),
        ({"headers": [["Cookie", "crumbs"], ["Accept", "text"]]}, "«crumbs» and text"),
        ({"command": "login --user ada --password sesame -v"}, "ada has no «sesame»"),
        ({"tokens": [101, 7, "a", "device-1"]}, "a line 7: «device-1»"),
        ({"request": {"body": "x" * 500_000, "password": "sesame"}, "file": "y" * 500_000}, "no «sesame»"),
        ({"tokens": [f"{number:0150}x" for number in range(3_000)]}, f"expired: «{2_000:0150}x»"),
        ({"celery_id": "1", "args": "()", "kwargs": "{'password': 'sesame'}", "message": "{}"}, "no «sesame»"),
    ],
    ids=["number", "label", "space", "pair", "text", "list", "large", "many", "celery"],
)
def test_hidden_argument_is_hidden_where_it_is_quoted(arguments: dict[str, Any], marked: str) -> None:
    assert bind(arguments).text("t", "error", re.sub("[«»]", "", marked)) == re.sub("«[^»]*»", REDACTED, marked)


@pytest.mark.parametrize("hook", [None, lambda _, values: values])
@pytest.mark.parametrize(
    ("arguments", "marked"),
    [
        ({"status_key": "time"}, "RuntimeError: a timeout at runtime, not in «time»"),
        ({"status_key": "connection"}, "OSError: no connections after the disconnection"),
        ({"status_key": "Error"}, "KeyError: «Error»"),
        ({"status_key": "TimeoutError"}, "TimeoutError"),
        ({"route_key": "shop.payments.charge"}, "compensated: shop.payments.Declined: by «shop.payments.charge»"),
        ({"url": "redis://:redis@host"}, "redis.exceptions.ConnectionError: wrong «redis»"),
        ({"password": "Operational"}, "MySQLdb.OperationalError: «Operational»\nraise OperationalError(code)"),
        ({"password": "sesame"}, r"a\n«sesame» a%3A«sesame» \u00eb«sesame» 密«sesame»谢 pw_«sesame»1 [31m«sesame»"),
        ({"password": "hunter2"}, "ada«hunter2»x\nv1.«hunter2».Key\nA«hunter2»Error"),
        ({"password": "Swordfish"}, "db.«Swordfish»"),
        ({"password": "correcthorsebattery"}, "ada«correcthorsebattery»x"),
    ],
)
def test_hidden_value_garbles_no_other_word(arguments: dict[str, Any], marked: str, hook: Any) -> None:
    shown = bind(arguments, hook).text("t", "error", re.sub("[«»]", "", marked))
    assert shown == re.sub("«[^»]*»", REDACTED, marked)


def test_declared_secret_is_hidden_in_more_places_than_a_guessed_one() -> None:
    secrets = redaction.SecretValues(["time", "swordfish", "TrialAndError"])
    shown = secrets.hide("RuntimeError: timeout for adaswordfish and TrialAndError")
    assert shown == f"RuntimeError: timeout for ada{REDACTED} and {REDACTED}"


def test_search_for_error_classes_takes_linear_time() -> None:
    for unit in ("a.", "A", ": a.", "<", "A.", "a.A\n"):
        assert "hunter2" not in redaction.SecretValues(["hunter2"]).hide(f"{unit * 50_000} hunter2")


def test_mask_of_a_hook_stays_and_the_value_is_hidden_elsewhere() -> None:
    def hook(_task: str | None, values: dict[str, Any]) -> dict[str, Any]:
        return {name: f"a***{value[3:]}" if name == "to" else value for name, value in values.items()}

    redactor = bind(arguments := {"to": "ada@example.com", "text": "for ada@example.com"}, hook)
    assert redactor.arguments("t", arguments) == {"to": "a***@example.com", "text": f"for {REDACTED}"}
    assert redactor.hide("no ada@example.com") == f"no {REDACTED}"


def test_hook_may_log_through_the_redactor() -> None:
    def hook(*_: object) -> dict[str, Any]:
        logged.append(redactor.hide("saw sesame"))
        return {}

    logged: list[str] = []
    redactor = bind({"password": "sesame", "to": "ada"}, hook)
    assert (redactor.hide("for ada"), logged) == (f"for {REDACTED}", [f"saw {REDACTED}"])


def test_credentials_in_urls_are_hidden() -> None:
    shown = Redactor()("t", {"a": "redis://:/TopSecret=@host/0", "b": "https://host/?page=2&access_token=abc#top"})
    assert shown == {"a": f"redis://:{REDACTED}@host/0", "b": f"https://host/?page=2&access_token={REDACTED}#top"}


def test_hook_adds_to_the_default_and_gets_a_copy() -> None:
    def hook(task: str | None, values: dict[str, Any]) -> dict[str, Any]:
        values["user"]["email"] = task
        return values

    values = {"user": {"email": "a@b"}, "password": "s"}
    assert Redactor(hook)("t", values) == {"user": {"email": "t"}, "password": REDACTED}
    assert values["user"] == {"email": "a@b"}


@pytest.mark.parametrize("hook", [lambda _, values: int(values["a"]), lambda *_: None, lambda *_: ["ab"]])
def test_failing_hook_hides_everything(hook: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert Redactor(hook)("t", {"a": "TopSecret"}) == {"a": REDACTED}
    assert Redactor(hook).value("t", "a", "TopSecret") == REDACTED
    assert caplog.records
    assert "TopSecret" not in caplog.text


def test_value_that_the_hook_drops_is_hidden() -> None:
    assert Redactor(lambda *_: {}).value("t", "result", 5) == REDACTED


def test_rule_for_an_argument_applies_to_a_result() -> None:
    redactor = Redactor(lambda _, values: {name: value for name, value in values.items() if name != "email"})
    assert redactor.value("t", "result", {"email": "a@b", "id": 1}) == {"id": 1}


def test_async_hook_is_rejected() -> None:
    async def hook(*_: object) -> None: ...

    with pytest.raises(InvalidOptionError):
        Redactor(hook)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "marked",
    [
        "ConnectError: GET https://bob:«PW»@host/?api_key=«K»&page=2 failed",
        "smtp://bob@example.com:«p@ss/w#rd»@mail and https://«ghp_0123456789abcdef»@github.com/a/b",
        "Max retries exceeded with url: /v1?key=«K»&X-Amz-Signature=«S»&user%5Bpassword%5D=«P»",
        r"""Login(user='bob', password='«a \' b»', token=b"«T»", auth=«Basic('bob', 'PW')», page=2)""",
        "{'Authorization': '«Basic Ym9i»', 'cvv': «123», 'credentials': «{'a': ['}', 1]}», 'page': 2}",
        '{"client_secret":"«S»","page":2}',
        r'body="{\"password\": \"«a b»\", \"page\": 2}"',
        "headers=[('Authorization', '«Token X»'), (b'cookie', b'«a=1»'), ('Accept', 'text/html')]",
        'Authorization: «Digest a="1", b="2"»\r\nCookie: «a=1; b=2»\r\nAccept: text/html',
        "Command ['mysql', '--password', '«PW»', 'shop'] or mysql --password «PW» shop failed",
        "host=db password=«a(b)c&d» dbname=shop",
        "grant_type=password&client_secret=«S»&scope=read",
        "aws_secret_access_key = «S»\ndb.password: «PW»\nenv['API_TOKEN'] = '«T»'",
        "rejected Bearer «X» and «eyJhbGciOiJub25lIn0.eyJhIjoxfQ.c2ln» today",
        "-----BEGIN RSA PRIVATE KEY-----«\nMIIE\n»-----END RSA PRIVATE KEY-----",
        "cut off: password='«a b»\nnext line",
        '    credentials = «{»\n  File "shop.py", line 3',
        "Protocol=https;AccountName=shop;AccountKey=«a+b/c==» failed",
        "SharedAccessSignature=«sv» or SharedAccessSignature sr=shop&sig=«a%2Fb»&se=1 or sig=«4f»",
        "rejected Basic «Ym9iOnB3ZA==» for pin=«1234» after tokens=512, tokens=«['a', 'b']»",
        "Basic authentication failed for the Basic Plan of task-0123456789abcdef0123456789abcdef",
        "jwt.InvalidToken: expired. NoCredentialsError: none found. The Bearer token is missing",
        "    token = fetch(user)\n    if token == other: max_tokens=5",
        "https://host:8080/users/a@b.example?page=2 ssh://git@host ('name', 'password', 'email') key=1",
    ],
)
def test_exactly_the_marked_parts_of_a_string_are_hidden(marked: str) -> None:
    text, expected = re.sub("[«»]", "", marked), re.sub("«[^»]*»", REDACTED, marked)
    assert redact(text) == redact(expected) == expected
    assert redact({"a": [text.encode()]}) == {"a": [expected.encode()]}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ([("Authorization", "Token X"), ("Accept", "*")], [("Authorization", REDACTED), ("Accept", "*")]),
        ([[b"x-api-key", b"K"]], [[b"x-api-key", REDACTED]]),
        ({"name": "DB_PASSWORD", "value": "PW"}, {"name": "DB_PASSWORD", "value": REDACTED}),
        (["mysql", "--password", "PW", "shop"], ["mysql", "--password", REDACTED, "shop"]),
        ({"//h?token=T": {"//h?token=T"}}, {f"//h?token={REDACTED}": {f"//h?token={REDACTED}"}}),
        (["Reset your password", "Hello"], ["Reset your password", "Hello"]),
    ],
)
def test_names_are_recognized_outside_of_dict_keys(value: object, expected: object) -> None:
    assert redact(value) == expected


def test_value_that_contains_itself_is_cut_off() -> None:
    value: list[object] = []
    value.append(value)
    assert REDACTED in repr(redact(value))


@pytest.mark.slow
def test_repetitive_text_takes_linear_time() -> None:
    """With a quadratic pattern, one of these would take longer than the suite's timeout."""
    units = ["://a:", "a-", "eyJ-", "\\", " ", "token=(", "token='\\", "token = a(", "token=a.", 'cookie:="', "--a "]
    for unit in [*units, "-----BEGIN PRIVATE KEY-----", "token=[']", "Basic aaaa", "-sk-", "SG.", "A", "Aa", "pin_"]:
        assert redact(f"token={unit * (300_000 // len(unit))} ://:TopSecret@").count("TopSecret") == 0


def test_hook_defaults_to_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ECHOMQ_REDACT", f"{__name__}:_hide_errors")
    assert Redactor().text("t", "error", "a@b") == REDACTED
    assert Redactor().text("t", "log", "a@b") == "a@b"
    monkeypatch.setenv("ECHOMQ_REDACT", "os:missing")
    with pytest.raises(InvalidOptionError):
        Redactor()


def _hide_errors(_task: str | None, values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name != "error"}


def test_only_the_start_of_a_huge_exception_is_redacted_and_logged() -> None:
    cut_secret = " " * (64 * 1024 - 30) + "postgres://ada:hunter2hunter2hunter2@host"
    record = logging.makeLogRecord({"msg": "password=hunter2", "exc_text": cut_secret + '{"a": 1}' * 1_000_000})
    HeuristicLogFilter().filter(record)
    shown = logging.Formatter().format(record)
    assert ("hunter2" in shown, len(shown) < 70_000) == (False, True)


def test_worker_redacts_a_bounded_part_of_a_huge_exception() -> None:
    job, error = ActiveJob(make_job_id(1), Token(1), None, None), ValueError('{"a": 1}' * 500_000)
    with mock.patch.object(redaction, "_redact_text", wraps=redaction._redact_text) as spy:
        log_job_event(logging.ERROR, "dead", job, "Job failed: %s", error, error=error)
    assert 60_000 < sum(len(call.args[0]) for call in spy.call_args_list) < 300_000


def test_markers_skip_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    prefixes = (
        "AKIA,ASIA,ghp_,github_pat_,glpat-,xoxb-,xapp-,rk_live_,sk_test_,whsec_,shpat_,AIza,ya29.,GOCSPX-,pypi-AgE,sk-,"
        "hf_,npm_,SG.aaaaaaaaaaaaaaaa.,eyJa.b.,hooks.slack.com/services/,discord.com/api/webhooks/,://,://u:,Bearer ,"
        "bearer ,Basic ,-----BEGIN PRIVATE KEY-----"
    )
    texts = [prefix + rest for prefix in prefixes.split(",") for rest in ("A" * 16, "A" * 32, "A" * 32 + "@")]
    pieces = [*" =:,\"'\\()]?\n-b1", " = ", "=>", "--", "//", '", "', "',b'", '" :', '("', *["token", "key"] * 4]
    rng = random.Random(0)
    texts += ["".join(rng.choices(pieces, k=12)) for _ in range(5_000)]
    shown = [redact(text) for text in texts]
    monkeypatch.setattr(redaction, "_SECRET_MARKER", re.compile(r""))
    monkeypatch.setattr(redaction, "_LABEL_MARKER", re.compile(r""))
    assert shown == [redact(text) for text in texts]
