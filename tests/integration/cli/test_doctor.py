"""`echomq doctor` against real servers, both healthy and misconfigured."""

import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from echomq.app import EchoMQ
from echomq.cli.doctor.collect import collect_snapshot, sample_keys
from echomq.cli.doctor.snapshot import Finding, Level, LoadedModule, Permission, ServerLocation
from echomq.connector.address import parse_endpoint
from echomq.connector.dispatch import MODULE_VERSION, NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.embedded.binaries import module_path
from echomq.protocol import NewSchedule
from echomq.protocol.keys import QueueKeys
from echomq.protocol.timing.triggers import Every
from tests.support.acl import role_rules
from tests.support.cli import cli
from tests.support.connection import execute
from tests.support.servers import RealServer, built_module, free_port, server_binary, valkey_server
from tests.support.tls import make_certificates, tls_proxy
from tests.unit.cli.doctor.snapshots import MAIL_CHANNELS, MAIL_KEYS, assert_finding

PASSWORD = "s3cr3t-passw0rd"
INSTALL_PATH = "/usr/lib/valkey/emq.so"


def run_doctor(url: str, flags: str = "", *, code: int | None = None) -> dict[str, Finding]:
    """Run the doctor and return its findings by check name."""
    result = cli(f"doctor --url {url} {flags} --json", code=code)
    assert PASSWORD not in result.stdout + result.stderr
    return {check["check"]: Finding(**check) for check in result.data["checks"]}


def problems(findings: Mapping[str, Finding]) -> list[str]:
    return [name for name, finding in findings.items() if finding.level == Level.PROBLEM]


def apply_fix(server: RealServer, finding: Finding) -> None:
    """Execute the command that a finding recommends first."""
    assert execute(server, *finding.actions[0].partition(",")[0].split()) == b"OK"


def set_acl(server: RealServer, *rules: str) -> None:
    assert execute(server, "ACL", "SETUSER", "clerk", *rules) == b"OK"


@contextmanager
def restricted_user(server: RealServer) -> Iterator[str]:
    """Create the user `clerk` with the admin role except for INFO, and yield its URL."""
    set_acl(server, "reset", *role_rules(), "-info", "resetpass", f">{PASSWORD}")
    try:
        yield f"unix://clerk:{PASSWORD}@{server.unix_path}"
    finally:
        execute(server, "ACL", "DELUSER", "clerk")


@pytest.fixture
def user_url(real_server: RealServer) -> Iterator[str]:
    with restricted_user(real_server) as url:
        yield url


@pytest.fixture
def healthy_server() -> Iterator[RealServer]:
    """A disposable server for which the doctor reports no problems."""
    with valkey_server(persistent=True) as server:
        run_doctor(server.url, code=0)  # Also stores the protocol version.
        yield server


def location(url: str) -> ServerLocation:
    return ServerLocation(name="test server", address=parse_endpoint(url).seeds[0])


@pytest.mark.parametrize("key", ["{emq}:queues", "emq:{mail}:meta", "emq:{mail}:de:order"])
def test_finds_corrupt_key_that_other_checks_may_need(healthy_server: RealServer, key: str) -> None:
    with EchoMQ(healthy_server.url) as app:
        app.jobs("mail").enqueue(b"")
    execute(healthy_server, "DEL", key)
    execute(healthy_server, "SADD", key, "foreign data")
    assert run_doctor(healthy_server.url, code=1)["keys"].facts["key"] == key


def test_says_when_the_search_for_corrupt_keys_is_incomplete(healthy_server: RealServer) -> None:
    with mock.patch("echomq.cli.doctor.key_checks._MAX_SCANNED_KEYS", 0):
        assert run_doctor(healthy_server.url)["keys"].level == Level.NOTE
        assert "keys" not in run_doctor(healthy_server.url, "--queue mail")


def test_says_when_the_user_cannot_scan(real_server: RealServer, user_url: str) -> None:
    set_acl(real_server, "-scan")
    assert_finding(run_doctor(user_url, "--queue mail --role worker")["keys"], Level.NOTE, "SCAN", "admin")


def test_finds_malformed_limits_on_every_page(healthy_server: RealServer) -> None:
    corrupt = {("meta", "rate"), ("gdefaults", "rate"), ("grate", "a"), ("backlog", "max"), ("gbacklog", "a")}
    corrupt |= {("glimit", f"bad{number}") for number in range(10)}
    with EchoMQ(healthy_server.url) as app:
        app.jobs("mail").set_limits(rate="5/s", lane_rate="5/s", lane_max_backlog=5)
    exempt = "--concurrency unlimited --rate unlimited --max-backlog unlimited"
    cli(f"queue limit mail --lane exempt {exempt} --url {healthy_server.url}")
    execute(healthy_server, "HSET", "emq:{mail}:meta", "concurrency", "9" * 20)
    execute(healthy_server, "HSET", "emq:{mail}:glimit", *(part for lane in range(20_000) for part in (lane, "-07")))
    for name, field in corrupt:
        execute(healthy_server, "HSET", "emq:{mail}:" + name, field, f"1 {10**15} 1" if name == "grate" else "x")
    checks = cli(f"doctor --url {healthy_server.url} --queue mail --json", code=1).data["checks"]
    facts = [check["facts"] for check in checks if check["check"] == "keys"]
    assert {(each["key"].removeprefix("emq:{mail}:"), each["field"]) for each in facts} == corrupt


def test_checks_the_server_and_settings_of_an_application(healthy_server: RealServer) -> None:
    with EchoMQ(healthy_server.url, namespace="shop") as producer:
        producer.task_by_name("send", queue="mail").enqueue()
    with restricted_user(healthy_server) as url:
        set_acl(healthy_server, "+@all", "~*", "&*")
        app = EchoMQ(
            url.replace(f"clerk:{PASSWORD}@", ""),
            credentials=lambda: ("clerk", PASSWORD),
            namespace="shop",
            durability="replicated",
        )
        with mock.patch("echomq.supervisor.worker_process.loader.load_app", return_value=app):
            result = cli("doctor shop:app --json", code=1, ECHOMQ_URL="unix:///nonexistent")
    messages = {check["check"]: check["message"] for check in result.data["checks"]}
    assert "clerk" in messages["permissions"]
    assert "1 replica" in messages["durability"]
    assert "mail" in messages["health"]


def test_server_with_module(module_server: RealServer) -> None:
    findings = run_doctor(module_server.url)
    for check in ("dispatch", "permissions", "version", "role"):
        assert findings[check].level == Level.OK
    assert findings["dispatch"].facts["commands"] == len(NATIVE_COMMANDS)
    assert findings["dispatch"].facts["module_path"] == built_module()
    assert "module" not in findings


def test_server_without_module(real_server: RealServer) -> None:
    findings = run_doctor(real_server.url)
    assert_finding(findings["dispatch"], Level.NOTE, "not loaded")
    if path := module_path():
        assert_finding(
            findings["module"], Level.NOTE, str(path), "install", "loadmodule", "LOAD is disabled", "optional"
        )


@pytest.mark.usefixtures("module")
def test_suggested_steps_load_module(tmp_path: Path) -> None:
    with valkey_server("--enable-module-command", "yes", persistent=True) as server:
        copy, _, load, _ = run_doctor(server.url)["module"].actions
        assert copy.endswith(f"sudo install -D -m 755 {module_path()} {INSTALL_PATH}")
        assert load.endswith(f"valkey-cli -s {server.unix_path} MODULE LOAD {INSTALL_PATH}")

        target = str(tmp_path / "emq.so")
        subprocess.run(["install", "-D", "-m", "755", str(module_path()), target], check=True)
        assert execute(server, "MODULE", "LOAD", target) == b"OK"
        assert run_doctor(server.url, code=0)["dispatch"].level == Level.OK


def test_module_loaded_from_python_environment(tmp_path: Path, module: str) -> None:
    path = tmp_path / "site-packages" / "emq.so"
    path.parent.mkdir()
    shutil.copy(module, path)
    # The warning is suppressed if the server binary is inside a Python environment too.
    binary = shutil.copy(server_binary(), tmp_path / "valkey-server")
    with valkey_server("--loadmodule", str(path), persistent=True, binary=str(binary)) as server:
        finding = run_doctor(server.url)["module"]
    assert_finding(finding, Level.NOTE, f"{path}, inside a Python environment", "install", "loadmodule")


def test_counts_calls(module: str) -> None:
    with valkey_server("--loadmodule", module, persistent=True) as server:
        assert run_doctor(server.url)["calls"].facts == {"by_module": 0, "by_script": 0}
        with EchoMQ(server.url) as app:
            app.jobs("mail").enqueue(b"x")
            app.jobs("mail").consumer.claim(lease_ms=1000)
        finding = run_doctor(server.url)["calls"]
    assert (finding.level, finding.facts["by_module"]) == (Level.OK, 2)
    assert finding.facts["by_script"], "leasing the node id uses a script"


@pytest.mark.usefixtures("user_url")
@pytest.mark.parametrize("rule", ["-acl", "+acl|whoami"])
def test_identifies_passwordless_user(real_server: RealServer, rule: str) -> None:
    set_acl(real_server, "nopass", "-hset", rule)
    findings = run_doctor(f"unix://clerk@{real_server.unix_path}")
    assert findings["permissions"].facts["denied"] == ["hset"]
    assert findings["connection"].facts["user"] == "clerk"


def test_prefers_user_reported_by_server(real_server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=real_server.url)) as connector:
        assert collect_snapshot(connector, location(f"unix://other@{real_server.unix_path}")).user == "default"


def test_documented_permissions_are_sufficient(user_url: str) -> None:
    findings = run_doctor(user_url, code=0)
    assert findings["permissions"].level == Level.OK
    assert_finding(findings["visibility"], Level.NOTE, "INFO and CONFIG GET", "+info +config|get")
    assert set(findings).isdisjoint({"memory", "persistence", "clients", "notifications"})


@pytest.mark.parametrize(
    ("rules", "level", "text", "fix"),
    [
        ("-hset -zadd -blpop", Level.PROBLEM, "cannot run hset and zadd", "+blpop +hset +zadd"),
        ("-@scripting", Level.PROBLEM, "cannot run eval", "+eval +evalsha +script|load"),
        ("resetchannels", Level.NOTE, "cannot run publish for queue mail", f"{MAIL_CHANNELS} +publish +subscribe"),
        (
            "resetkeys ~emq:{news}:* ~{emq}:* resetchannels",
            Level.PROBLEM,
            "lacks read and write access to queue mail",
            f"{MAIL_KEYS} {MAIL_CHANNELS} +publish +subscribe",
        ),
    ],
)
def test_suggested_acl_rules_fix_permissions(
    real_server: RealServer, user_url: str, rules: str, level: Level, text: str, fix: str
) -> None:
    set_acl(real_server, *rules.split())

    finding = run_doctor(user_url, "--queue mail", code=int(level is Level.PROBLEM))["permissions"]
    assert (finding.level, finding.actions[0]) == (level, f"ACL SETUSER clerk {fix}")
    assert text in finding.message

    apply_fix(real_server, finding)
    assert run_doctor(user_url, "--queue mail", code=0)["permissions"].level == Level.OK


def test_single_queue_user_is_advised_to_pass_queue(real_server: RealServer, user_url: str) -> None:
    set_acl(real_server, "resetkeys", "~emq:{mail}:*", "~{emq}:*", "resetchannels", "&emq:{mail}:*")
    assert_finding(run_doctor(user_url, code=0)["permissions"], Level.NOTE, "sample queue", "--queue NAME")
    assert run_doctor(user_url, "--queue mail")["permissions"].level == Level.OK

    set_acl(real_server, "-hset")
    assert run_doctor(user_url, code=1)["permissions"].facts["denied"] == ["hset"]


def test_suggested_acl_rules_are_limited_to_the_namespace(real_server: RealServer, user_url: str) -> None:
    set_acl(real_server, "resetkeys", "~{emq}:*", "resetchannels")
    finding = run_doctor(user_url, "--namespace staging --queue mail", code=1)["permissions"]
    assert "~emq:{staging..mail}:*" in finding.actions[0]

    set_acl(real_server, "~emq:{staging..*", "&emq:{staging..*")
    assert run_doctor(user_url, "--namespace staging")["permissions"].level == Level.OK
    assert run_doctor(user_url, "--queue mail", code=1)["permissions"].level == Level.PROBLEM


def test_partial_key_access(real_server: RealServer, user_url: str) -> None:
    set_acl(real_server, "resetkeys", "~emq:{mail}:[^g]*", "~{emq}:*")
    finding = run_doctor(user_url, "--queue mail", code=1)["permissions"]
    assert finding.facts["denied_keys"] == [
        name for name in sample_keys(QueueKeys("mail")) if name.removeprefix("emq:{mail}:")[:1] in ("", "g")
    ]
    assert {"emq:{mail}:", "emq:{mail}:glimit", "emq:{mail}:g:<lane>:pending"} <= set(finding.facts["denied_keys"])

    apply_fix(real_server, finding)
    assert run_doctor(user_url, "--queue mail")["permissions"].level == Level.OK


@pytest.mark.parametrize("rule", ["%R~*", "%W~*"])
def test_read_only_or_write_only_access_counts_as_denied(real_server: RealServer, user_url: str, rule: str) -> None:
    set_acl(real_server, "resetkeys", rule, "%R~{emq}:*")
    assert run_doctor(user_url, "--queue mail", code=1)["permissions"].facts["keys"] == "denied"


def test_suggested_acl_rules_enable_native_commands(module_server: RealServer) -> None:
    with restricted_user(module_server) as url:
        set_acl(
            module_server,
            *(f"+emq.{name}" for name in NATIVE_COMMANDS if name not in ("claim", "take")),
        )
        finding = run_doctor(url)["dispatch"]
        assert (finding.level, finding.actions[0]) == (Level.NOTE, "ACL SETUSER clerk +emq.claim +emq.take")

        apply_fix(module_server, finding)
        assert run_doctor(url)["dispatch"].level == Level.OK


def test_permission_checks_do_not_appear_in_acl_log(real_server: RealServer, user_url: str) -> None:
    set_acl(real_server, "-hset", "-zadd")
    execute(real_server, "ACL", "LOG", "RESET")

    run_doctor(user_url)

    assert execute(real_server, "ACL", "LOG") == []


def test_unreachable_server() -> None:
    port = free_port()
    findings = run_doctor(f"valkey://:{PASSWORD}@127.0.0.1:{port}", code=1)
    assert list(findings) == problems(findings) == ["connection"]
    assert f"valkey://127.0.0.1:{port}/0" in findings["connection"].message


def test_wrong_password(user_url: str) -> None:
    finding = run_doctor(user_url.replace(PASSWORD, f"{PASSWORD}-typo"), code=1)["connection"]
    assert_finding(finding, Level.PROBLEM, "WRONGPASS", "credentials")


@pytest.mark.parametrize("flags", ["", "--json"])
def test_never_prints_password(real_server: RealServer, user_url: str, flags: str) -> None:
    set_acl(real_server, "allcommands")
    result = cli(f"doctor --url {user_url} {flags}", code=None)
    assert PASSWORD not in result.stdout + result.stderr


def test_suggested_settings_fix_data_loss() -> None:
    with valkey_server("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru") as server:
        findings = run_doctor(server.url, code=1)
        assert problems(findings) == ["memory", "persistence"]
        for check in problems(findings):
            apply_fix(server, findings[check])
        run_doctor(server.url, code=0)


def test_out_of_memory(healthy_server: RealServer) -> None:
    execute(healthy_server, "CONFIG", "SET", "maxmemory", 100_000)
    assert_finding(run_doctor(healthy_server.url)["memory"], Level.PROBLEM, "of 100,000 bytes", "maxmemory")


def test_too_few_replicas(healthy_server: RealServer) -> None:
    execute(healthy_server, "CONFIG", "SET", "min-replicas-to-write", "1")
    findings = run_doctor(healthy_server.url)
    assert problems(findings) == ["role"]
    assert "NOREPLICAS" in findings["role"].message
    assert findings["role"].facts["min_replicas_to_write"] == 1


def test_replica(healthy_server: RealServer) -> None:
    port = free_port()
    execute(healthy_server, "REPLICAOF", "127.0.0.1", port)
    findings = run_doctor(healthy_server.url)
    assert problems(findings) == ["role"]
    assert_finding(findings["role"], Level.PROBLEM, "read-only replica", f"127.0.0.1:{port}")


def test_replica_without_protocol_version(healthy_server: RealServer) -> None:
    execute(healthy_server, "FLUSHALL")
    execute(healthy_server, "REPLICAOF", "127.0.0.1", free_port())
    assert_finding(run_doctor(healthy_server.url)["version"], Level.NOTE, "No protocol version")


def test_incompatible_protocol_version_does_not_prevent_other_checks(healthy_server: RealServer) -> None:
    execute(healthy_server, "SET", "{emq}:version", "echomq:9.0.0")
    findings = run_doctor(healthy_server.url)
    assert problems(findings) == ["version"]
    assert findings["version"].facts == {"version": "echomq:9.0.0"}
    assert findings["permissions"].level == Level.OK


@pytest.mark.slow
def test_single_node_cluster() -> None:
    with valkey_server(
        "--cluster-enabled", "yes", "--cluster-port", str(free_port()), tcp=True, persistent=True
    ) as server:
        assert execute(server, "CLUSTER", "ADDSLOTSRANGE", 0, 16383) == b"OK"
        while "cluster_state:ok" not in str(execute(server, "CLUSTER", "INFO")):
            time.sleep(0.05)
        assert_finding(run_doctor(server.url)["cluster"], Level.NOTE, "1 primary", "three primaries")


@pytest.mark.slow
def test_self_signed_certificate(real_server: RealServer, tmp_path: Path) -> None:
    with tls_proxy(real_server.unix_path, make_certificates(tmp_path)) as port:
        unverified = run_doctor(f"valkeys://127.0.0.1:{port}?verify=none")["connection"]
        rejected = run_doctor(f"valkeys://127.0.0.1:{port}")["connection"]
    assert_finding(unverified, Level.NOTE, "not verified", "verify=none")
    assert rejected.level == Level.PROBLEM
    assert "TLS" in rejected.message


def test_measures_clock_skew(real_server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=real_server.url)) as connector:
        snapshot = collect_snapshot(connector, location(real_server.url), now_s=lambda: 0.0)
    assert snapshot.clock_ahead_ms is not None
    assert snapshot.clock_ahead_ms > 1_600_000_000_000


@pytest.mark.parametrize("resp", [2, 3])
def test_snapshot_is_independent_of_resp_version(module_server: RealServer, resp: int) -> None:
    with SyncConnector(ConnectionOptions(url=module_server.url, resp=resp)) as connector:
        snapshot = collect_snapshot(connector, location(module_server.url))
    assert snapshot.resp == resp
    assert snapshot.loaded_module == LoadedModule(version=MODULE_VERSION, path=built_module())
    assert snapshot.info["role"] == snapshot.hello["role"] == "master"
    assert snapshot.config["appendfsync"] == "everysec"
    assert set(snapshot.permissions.commands.values()) <= {Permission.GRANTED, Permission.ABSENT}
    assert snapshot.rejected_commands == ()


def test_permissions_are_unknown_before_server_7() -> None:
    old_server = mock.Mock(command=lambda name, *_: [] if name == "EVAL" else None)
    snapshot = collect_snapshot(old_server, location("valkey://old"))
    assert (snapshot.permissions.commands, snapshot.permissions.keys) == ({}, Permission.UNKNOWN)
    assert snapshot.clock_ahead_ms is None


def test_text_output_aligns_actions_under_messages(real_server: RealServer) -> None:
    result = cli(f"doctor --url {real_server.url}", code=1)
    lines = result.stdout.splitlines()
    action = lines[[words[:2] for words in result.words].index(["problem", "persistence"]) + 1]
    assert action.index("- CONFIG SET appendonly yes") == lines[0].index("Connected to")
    assert re.fullmatch(r"echomq: 1 problem, \d notes?\n", result.stderr)


def test_terminal_output_wraps_messages_but_not_actions(real_server: RealServer) -> None:
    lines = cli(f"doctor --url {real_server.url}", code=1, terminal=True, COLUMNS="70").stdout.splitlines()
    assert all(len(line) <= 70 for line in lines if "- " not in line)
    assert any(len(line) > 70 for line in lines if "- " in line)
    assert any(line.startswith(" ") and "- " not in line for line in lines)


def test_json_structure(real_server: RealServer) -> None:
    data = cli(f"doctor --url {real_server.url} --json", code=1).data
    assert list(data) == ["ok", "server", "problems", "notes", "checks"]
    assert (data["ok"], data["server"], data["problems"]) == (False, real_server.url, 1)
    for check in data["checks"]:
        assert list(check) == ["check", "level", "message", "actions", "facts"]
        assert check["level"] in set(Level)


@pytest.mark.slow
def test_defaults_to_embedded_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ECHOMQ_URL", raising=False)
    assert f"the embedded server in {tmp_path} over a Unix socket" in cli("doctor", ECHOMQ_HOME=str(tmp_path)).stdout


def test_notes_schedules_that_no_live_worker_declares(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        app.schedules("mail")._register_many(
            NewSchedule(name=name, trigger=Every(3600), payload=b"", source=source)
            for name, source in {"manual": None, "kept": "shop.tasks", "removed": "shop.tasks"}.items()
        )
    server.execute("HSET", QueueKeys("mail").schedule_record("removed").decode(), "declared_at", "1")
    server.execute("HSET", QueueKeys("mail").schedule_record("kept").decode(), "declared_at", str(2**50))
    finding = run_doctor(server.url, "--queue mail")["health"]
    assert (finding.level, finding.facts["code"]) == (Level.NOTE, "schedule_undeclared")
    assert "echomq schedule remove mail removed" in str(finding)
