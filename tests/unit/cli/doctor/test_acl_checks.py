"""Findings about the user's rights, and what they are about: each sentence."""

from dataclasses import replace
from inspect import isfunction

import pytest

from echomq.cli.doctor.acl_checks import check_permissions, check_visibility
from echomq.cli.doctor.collect import REQUIRED_COMMANDS, sample_keys
from echomq.cli.doctor.snapshot import AclPermissions, Level, Permission, ServerSnapshot
from echomq.protocol.keys import QueueKeys
from tests.contract.test_acl import documented_acl as documented
from tests.unit.cli.doctor.snapshots import HEALTHY, with_permissions

WHY = "`echomq docs wire` has the whole list: a script that is refused in the middle keeps what it has written"


def test_the_rights_asked_about_are_the_documented_ones() -> None:
    known = {word[1:] for word in documented() if word.startswith("+")}

    assert set(REQUIRED_COMMANDS) == known | {"hpttl"}  # which a server may not know


def test_a_user_who_may_do_everything() -> None:
    found = check_permissions(HEALTHY)

    assert (found.level, found.message) == (Level.OK, "The user app may do all that echomq needs, on the queue mail.")


def test_what_is_missing_is_a_problem_with_the_grant() -> None:
    told = with_permissions(all_but=("hset", "zadd", "blpop"))

    found = check_permissions(replace(told, permissions=replace(told.permissions, deployment=Permission.DENIED)))

    assert (found.level, found.message) == (
        Level.PROBLEM,
        (
            "app may not run hset and zadd, without which jobs cannot be added and run. app may not write the keys of"
            " the deployment, {emq}:*, so no ids can be minted."
        ),
    )
    assert found.actions == ("ACL SETUSER app ~{emq}:* +blpop +hset +zadd", WHY)
    assert found.facts["denied"] == ["blpop", "hset", "zadd"]


def closed(
    *, is_named: bool = True, keys: Permission = Permission.DENIED, kinds: tuple[str, ...] = ()
) -> ServerSnapshot:
    """A user to whom these keys are closed, and `scan`, and the channel."""
    told = with_permissions(all_but=("scan", "publish", "subscribe"))
    return replace(
        told, permissions=replace(told.permissions, is_explicit_queue=is_named, keys=keys, denied_keys=kinds)
    )


def test_closed_keys_of_a_queue_that_was_named_are_a_problem_with_the_grant_of_that_queue() -> None:
    found = check_permissions(closed())

    assert (found.level, found.message) == (
        Level.PROBLEM,
        (
            "app may not run scan, without which jobs cannot be added and run. app may not read and write the keys of"
            " the queue mail."
        ),
    )
    assert found.actions == ("ACL SETUSER app ~emq:{mail}:* &emq:{mail}:* +publish +scan +subscribe", WHY)


def test_closed_keys_of_a_queue_that_nobody_named_say_nothing_of_others() -> None:
    beside = (
        "No queue was named, so the keys of one called mail were asked about, and app may not use them. That says"
        " nothing of other queues."
    )
    ask = "echomq doctor --queue NAME  asks about the queue app is for"

    found = check_permissions(closed(is_named=False))
    assert (found.level, found.actions) == (Level.PROBLEM, ("ACL SETUSER app +scan", WHY, ask))
    assert found.message == f"app may not run scan, without which jobs cannot be added and run. {beside}"

    all_else = replace(
        HEALTHY, permissions=replace(HEALTHY.permissions, is_explicit_queue=False, keys=Permission.DENIED)
    )
    found = check_permissions(all_else)
    assert (found.level, found.message, found.actions) == (Level.NOTE, beside, (ask,))


@pytest.mark.parametrize(("is_named", "grant"), [(True, "~emq:{mail}:*"), (False, "~emq:{*")])
def test_a_part_of_the_keys_is_a_problem_that_names_the_others(is_named: bool, grant: str) -> None:
    told = replace(
        HEALTHY,
        permissions=replace(
            HEALTHY.permissions, is_explicit_queue=is_named, keys=Permission.PARTIAL, denied_keys=tuple("abcdef")
        ),
    )

    found = check_permissions(told)

    assert (found.level, found.message) == (
        Level.PROBLEM,
        "app may use some keys of the queue mail, and not a, b, c, d and 2 more kinds.",
    )
    assert found.actions == (f"ACL SETUSER app {grant}", WHY)
    assert found.facts["keys_closed"] == list("abcdef")


def test_a_user_who_may_not_run_scripts_is_told_all_that_scripts_need() -> None:
    found = check_permissions(
        replace(HEALTHY, permissions=AclPermissions(queue="mail", commands={"eval": Permission.DENIED}))
    )

    assert (found.level, found.actions) == (Level.PROBLEM, ("ACL SETUSER app +eval +evalsha +script|load", WHY))
    assert found.message.startswith("app may not run eval, without which jobs cannot be added and run.")


def test_each_kind_of_key_of_a_queue_is_asked_about() -> None:
    """A kind that is missing here would be told as open to a user to whom it is closed."""
    makers = [
        name
        for name, each in vars(QueueKeys).items()
        if isfunction(each) and name != "done" and not name.startswith("__")
    ]
    once = [name for name in QueueKeys.__slots__ if name not in ("_job", "cancels", "events", "queue")]

    kinds = sample_keys(QueueKeys("mail"))

    assert len(set(kinds.values())) == len(kinds) == len(makers) + len(once)
    assert all(key.startswith(b"emq:{mail}:") for key in kinds.values())


def test_what_the_server_has_not_is_a_problem_that_no_grant_mends() -> None:
    found = check_permissions(with_permissions(all_but=("smismember",), instead=Permission.ABSENT))

    assert (found.level, found.message, found.actions) == (
        Level.PROBLEM,
        "The server has no command smismember: it is too old, or has renamed it.",
        (),
    )


def test_a_server_without_ttls_of_fields_needs_no_command_for_them() -> None:
    assert check_permissions(with_permissions(all_but=("hpttl",), instead=Permission.ABSENT)).level is Level.OK
    assert check_permissions(with_permissions(all_but=("hpttl",))).level is Level.PROBLEM


def test_a_connection_that_stands_needs_no_more_of_its_own_commands() -> None:
    assert check_permissions(with_permissions(all_but=("select", "client|setname"))).level is Level.OK


@pytest.mark.parametrize(
    ("command", "lack", "grant"),
    [
        ("blpop", "run blpop: idle workers cannot park, and jobs start up to two beats late", "+blpop"),
        (
            "publish",
            "run publish on the channel of the queue mail: nobody hears of progress, of ends and of cancels",
            "&emq:{mail}:* +publish",
        ),
        (
            "subscribe",
            "run subscribe on the channel of the queue mail: nobody can listen to progress, ends and cancels",
            "&emq:{mail}:* +subscribe",
        ),
        ("ping", "run ping: idle connections cannot be tested", "+ping"),
        (
            "client|unblock",
            "run client|unblock: a job that an idle worker is given as it stops waits for its lease to end",
            "+client|unblock",
        ),
    ],
)
def test_what_no_job_depends_on_is_a_note(command: str, lack: str, grant: str) -> None:
    found = check_permissions(with_permissions(all_but=(command,)))

    assert (found.level, found.message) == (Level.NOTE, f"app may not {lack}.")
    assert found.actions == (f"ACL SETUSER app {grant}",)


def test_only_the_user_of_the_take_that_waits_needs_to_end_it() -> None:
    without = with_permissions(all_but=("client|unblock",))

    assert (
        check_permissions(with_permissions(without, all_but=("emq.take",), instead=Permission.ABSENT)).level is Level.OK
    )
    assert check_permissions(with_permissions(without, all_but=("emq.take",))).level is Level.OK


def test_a_server_that_cannot_be_asked() -> None:
    found = check_permissions(replace(HEALTHY, permissions=AclPermissions(queue="mail")))

    assert (found.level, found.message) == (
        Level.NOTE,
        "This server does not tell what app may do; servers from 7.0 on do.",
    )


def test_what_could_not_be_looked_at() -> None:
    found = check_visibility(replace(HEALTHY, rejected_commands=("INFO", "CONFIG GET", "EVAL")))

    assert found is not None
    assert (found.level, found.message) == (
        Level.NOTE,
        (
            "app may not ask INFO and CONFIG GET, which echomq does not need: less is said here of memory, persistence,"
            " replicas, connections, calls, snapshots, blocking, MODULE LOAD and min-replicas-to-write."
        ),
    )
    assert found.actions == ("for a better look: ACL SETUSER app +info +config|get",)


def test_where_all_could_be_looked_at_nothing_is_said() -> None:
    assert check_visibility(HEALTHY) is None
