"""The doctor's ACL checks."""

import inspect
from dataclasses import replace

import pytest

from echomq.cli.doctor.acl_checks import check_permissions, check_visibility
from echomq.cli.doctor.collect import sample_keys
from echomq.cli.doctor.snapshot import Level, Permission
from echomq.cli.permissions import Role
from echomq.protocol.keys import QueueKeys
from tests.unit.cli.doctor.snapshots import (
    HEALTHY,
    MAIL_CHANNELS,
    MAIL_KEYS,
    assert_finding,
    with_acl,
    with_permissions,
)

ROLLBACK_WARNING = "does not roll back"
NO_QUEUE_ACCESS = with_acl(
    with_permissions(all_but=("scan", "publish", "subscribe")), keys=Permission.DENIED, role=Role.ADMIN
)


def test_every_kind_of_queue_key_is_checked() -> None:
    # A kind without a sample would be reported as accessible even if it is denied.
    methods = [
        name
        for name, value in vars(QueueKeys).items()
        if inspect.isfunction(value) and name != "done" and not name.startswith("_")
    ]
    attributes = [
        name
        for name in QueueKeys.__slots__
        if not name.startswith("_") and name not in ("cancels", "events", "namespace", "queue", "shard", "wire_name")
    ]

    samples = sample_keys(QueueKeys("mail"))

    built_by_scripts = ["de:<id>:period", "resent:<id>"]
    assert len(set(samples.values())) == len(samples) == len(methods) + len(attributes) + len(built_by_scripts)
    assert all(key.startswith(b"emq:{mail}:") for key in samples.values())


def test_all_permissions_granted() -> None:
    assert_finding(check_permissions(HEALTHY), Level.OK, "all permissions of the worker role for queue mail")


def test_missing_required_permissions() -> None:
    finding = check_permissions(
        with_acl(with_permissions(all_but=("hset", "zadd", "blpop")), deployment=Permission.DENIED)
    )
    assert_finding(
        finding,
        Level.PROBLEM,
        "cannot run hset and zadd",
        "ACL SETUSER app ~{emq}:* +blpop +hset +zadd",
        ROLLBACK_WARNING,
    )
    assert "cannot write {emq}:*" in finding.message
    assert finding.facts["denied"] == ["blpop", "hset", "zadd"]


def test_denied_explicit_queue_is_problem() -> None:
    action = f"ACL SETUSER app {MAIL_KEYS} {MAIL_CHANNELS} +publish +scan +subscribe"
    assert_finding(check_permissions(NO_QUEUE_ACCESS), Level.PROBLEM, "access to queue mail", action, ROLLBACK_WARNING)


def test_denied_sample_queue_is_inconclusive() -> None:
    finding = check_permissions(with_acl(is_explicit_queue=False, keys=Permission.DENIED))
    assert_finding(finding, Level.NOTE, "sample queue", "--queue NAME")

    finding = check_permissions(with_acl(NO_QUEUE_ACCESS, is_explicit_queue=False))
    assert_finding(finding, Level.PROBLEM, "sample queue", "ACL SETUSER app +scan", ROLLBACK_WARNING, "--queue NAME")
    assert finding.facts["denied"] == ["scan"]


@pytest.mark.parametrize(("is_explicit", "rule"), [(True, MAIL_KEYS), (False, "~emq:{*")])
def test_partial_key_access_is_problem(is_explicit: bool, rule: str) -> None:
    finding = check_permissions(
        with_acl(is_explicit_queue=is_explicit, keys=Permission.PARTIAL, denied_keys=tuple("abcdef"))
    )
    assert_finding(finding, Level.PROBLEM, "a, b, c, d and 2 more", f"ACL SETUSER app {rule}", ROLLBACK_WARNING)
    assert finding.facts["denied_keys"] == list("abcdef")


def test_denied_eval_suggests_all_scripting_commands() -> None:
    finding = check_permissions(with_acl(commands={"eval": Permission.DENIED}))
    assert_finding(finding, Level.PROBLEM, "cannot run eval", "+eval +evalsha +script|load", ROLLBACK_WARNING)


def test_command_missing_from_server_has_no_acl_fix() -> None:
    finding = check_permissions(with_permissions(all_but=("smismember",), instead=Permission.ABSENT))
    assert_finding(finding, Level.PROBLEM, "does not provide smismember")


def test_hpttl_is_only_suggested_if_server_has_it() -> None:
    assert check_permissions(with_permissions(all_but=("hpttl",), instead=Permission.ABSENT)).level is Level.OK
    assert check_permissions(with_permissions(all_but=("hpttl",))).level is Level.NOTE


def test_only_the_commands_of_the_role_are_required() -> None:
    producer = with_permissions(all_but=("lpop", "sadd", "scan"))
    assert check_permissions(with_acl(producer, role=Role.PRODUCER)).level is Level.OK
    assert_finding(check_permissions(producer), Level.PROBLEM, "lpop and sadd,", "+lpop", ROLLBACK_WARNING, "--role")
    assert check_permissions(with_acl(producer, role=Role.ADMIN)).facts["denied"] == ["lpop", "sadd", "scan"]


def test_routing_commands_are_only_required_in_a_cluster() -> None:
    snapshot = with_permissions(all_but=("asking", "cluster|slots", "cluster|info"))
    assert check_permissions(snapshot).level is Level.OK
    assert check_permissions(replace(snapshot, hello={"mode": "cluster"})).level is Level.PROBLEM


def test_unused_handshake_commands_are_not_required() -> None:
    assert check_permissions(with_permissions(all_but=("select", "client|setname"))).level is Level.OK


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("blpop", "+blpop"),
        ("publish", f"{MAIL_CHANNELS} +publish"),
        ("subscribe", f"{MAIL_CHANNELS} +subscribe"),
        ("ping", "+ping"),
        ("waitaof", "+waitaof"),
    ],
)
def test_denied_optional_command_is_note(name: str, rules: str) -> None:
    assert_finding(
        check_permissions(with_permissions(all_but=(name,))),
        Level.NOTE,
        f"cannot run {name}",
        f"ACL SETUSER app {rules}",
    )


def test_server_without_acl_check_support() -> None:
    assert_finding(check_permissions(with_acl(commands={})), Level.NOTE, "7.0 or later")


def test_visibility_lists_rejected_diagnostic_commands() -> None:
    finding = check_visibility(replace(HEALTHY, rejected_commands=("INFO", "CONFIG GET", "EVAL")))
    assert_finding(finding, Level.NOTE, "cannot run INFO and CONFIG GET,", "ACL SETUSER app +info +config|get  (revoke")
    assert check_visibility(HEALTHY) is None
