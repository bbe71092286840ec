"""The keys and arguments that each handle sends, and how it decodes replies."""

import pytest

from echomq._utils.errors import NoPermissionError, OutOfMemoryError, UnexpectedReplyError, WrongTypeError
from echomq.errors import ServerError
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from tests.support.state import to_reply
from tests.unit.protocol.cases.catalog import CASES, JOB, CallCase

VERDICTS = [
    pytest.param(case.call, reply, verdict, id=f"{case}-{number}")
    for case in CASES
    for number, (reply, verdict) in enumerate(case.verdicts)
]

# Replies that are invalid for every transition.
INVALID: tuple[Reply, ...] = (2.5, "text", {}, {b"a": b"b"}, -7, [None], [[]], [b"bogus", 1], [7] * 15)

# Nearly valid replies, with one part missing, of the wrong type or out of range.
MALFORMED: tuple[tuple[str, Reply], ...] = (
    ("add_log", 0),
    ("add_log", b"5"),
    ("browse", [[b"id"]]),
    ("browse", [[b"id", 7]]),
    ("browse", [[None, b"7"]]),
    ("claim", [b"id", 7, 7]),
    ("claim", [b"id", b"p"]),
    ("claim", [b"id", b"p", b"3"]),
    ("complete", 2),
    ("complete_many", [b"completed"]),
    ("complete_many", [b"completed", b"completed", b"completed"]),
    ("complete_many", [b"completed", b"bogus"]),
    ("complete_many", [b"completed", []]),
    ("counts", [1, 2]),
    ("counts", [1, 2, b"3"]),
    ("delay", 0),
    ("drain", b"1"),
    ("enqueue_many", [1]),
    ("enqueue_many", [1, 2]),
    ("extend", 0),
    ("extend_many", [b"id", 1]),
    ("depth", -1),
    ("depth", b"1"),
    ("gclaim", [b"id", b"p", 3]),
    ("gclaim", [b"id", b"p", 3, None]),
    ("gclaim", [b"id", b"p", b"x", b"red"]),
    ("gclaim", [[b"id", b"p", 3, b"red"]]),
    ("gwclaim", [b"id", b"p", 3, b"red"]),
    ("gbclaim", [[b"id", b"p", 3]]),
    ("gbclaim", None),
    ("gdrain", b"1"),
    ("gdrain", -1),
    ("genqueue", 2),
    ("glimit", 0),
    ("gpause", 0),
    ("gresume", 0),
    ("gweight", 0),
    ("greap_group", -1),
    ("greap_group", b"1"),
    ("greassign", 2),
    ("greassign", -3),
    ("lanes", [b"lanes", b""]),
    ("lanes", [b"lanes", None, []]),
    ("lanes", [b"lanes", b"", [[b"red", 7, 2, 9, 3, 1]]]),
    ("lanes", [b"lanes", b"", [[b"red", b"x", 2, 9, 3, 1, b""]]]),
    ("lanes", [b"lanes", b"", [[b"red", 7, 2, 9, 3, 2, b""]]]),
    ("set_concurrency", 0),
    ("take", [b"taken", 1, 0, 0, [], [[b"id", b"p", 3]]]),
    ("take", [b"taken", 1, 0, 0, [], None]),
    ("take", [b"taken", 2, 0, 0, [], []]),
    ("take", [b"taken", 1, 0, b"soon", [], []]),
    ("take", [b"taken", 1, 0, 0, None, []]),
    ("take", [b"bogus", 1, 0, 0, [], []]),
    ("waiting", [b"waiting", 7]),
    ("waiting", [b"waiting", b"7", b"", 0, 0, b"", []]),
    ("waiting", [b"waiting", -1, b"", 0, 0, b"", []]),
    ("waiting", [b"waiting", 7, None, 0, 0, b"", []]),
    ("waiting", [b"waiting", 7, b"", 0, 0, b"", [[]]]),
    ("overview", [b"overview", 11, 0, b"", b"", [0] * 9, b""]),
    ("get_position", [b"position", 1, b"soon", 0]),
    ("waiting", [b"lanes", 7, b""]),
    ("wake", 2),
    ("wake", b"1"),
    ("get_job", [b"attempts"]),
    ("get_job", [b"attempts", b"many"]),
    ("get_job", [b"attempts", b"1", b"unspent", b"few"]),
    ("get_result", [b"completed", b"r", b"3", b"late"]),
    ("get_result", [b"completed", None, b"3", b"99"]),
    ("get_result", [b"waiting", b"active", None]),
    ("get_result", [b"dead", None, b"1"]),
    ("get_state", b"bogus"),
    ("get_state", b"\xff"),
    ("is_paused", 1),
    ("lease_node", [b"leased", b"7", b"0", None]),
    ("lease_node", [b"exhausted", b"soon"]),
    ("logs", [b"logs", 1, [None]]),
    ("logs", [b"logs", b"1", []]),
    ("metrics", [1, b"2"]),
    ("obliterate", 1),
    ("obliterate", b"bogus"),
    ("obliterate", ErrorReply("EMQSTATE odd")),
    ("promote", b"1"),
    ("purge", [b"purged", 1, None]),
    ("purge", [b"purged", b"1", b""]),
    ("reap", 3),
    ("reap", [b"reaped", 1, [], []]),
    ("reap", [b"reaped", 1, [], [], None]),
    ("reap", [b"reaped", 1, [7], [], []]),
    ("remove", 0),
    ("repair", [b"repaired", b"x", []]),
    ("repair", [b"repaired", b"0", None]),
    ("reprocess", 0),
    ("reschedule", [b"scheduled", b"soon"]),
    ("reschedule", [b"scheduled"]),
    ("retry", b"bogus"),
    ("save_step", [b"bogus"]),
    ("save_step", 1),
    ("mark_started", [1]),
    ("mark_started", 1),
    ("mark_stopping", [1]),
    ("get_attempt_info", []),
    ("get_attempt_info", [b"gone"] * 3),
    ("get_attempt_info", [b"bogus"]),
    ("get_attempt_info", [[b"few", None, None, b"0", b"0", b"0"]]),
    ("get_attempt_info", [[b"0", None, None, b"few", b"0", b"0"]]),
    ("get_attempt_info", [[b"0", None, None, b"0", b"few", b"0"]]),
    ("get_attempt_info", [[b"0", None, None, b"0", b"0"]]),
    ("get_attempt_info", [[b"0", 1, None, b"0", b"0", b"0"]]),
    ("cancel", [b"bogus"]),
    ("watch_many", []),
    ("watch_many", [[b"gone"]] * 3),
    ("watch_many", [[b"bogus"]]),
    ("watch_many", [[b"completed", b"r"]]),
    ("watch_many", [[b"dead", None, b"1"]]),
    ("cancel", b"gone"),
    ("schedule", 2),
    ("register_schedule", [b"bogus", b"12"]),
    ("register_schedule", [b"kept", b"soon"]),
    ("register_schedule", [b"kept", None]),
    ("register_schedule", [b"now", None]),
    ("remove_schedule", [b"removed", 1]),
    ("pause_schedule", 1),
    ("resume_schedule", [b"resumed", b""]),
    ("resume_schedule", [b"now", b"x"]),
    ("run_schedule", [b"enqueued", b"x"]),
    ("run_schedule", [b"enqueued"]),
    ("due_schedules", [b"due", b"11", b"", [], []]),
    ("due_schedules", [b"due", b"11", b"", [], [], b"0"]),
    ("due_schedules", [b"due", b"x", b"", [], [], 0]),
    ("due_schedules", [b"due", b"11", b"", [], [7], 0]),
    ("due_schedules", [b"due", b"11", b"", [[b"n", b"10", b"9"]], [], 0]),
    ("due_schedules", [b"due", b"11", b"", [[b"n", b"inf", *[b"9"] * 6, b"all", b"5", b"7"]], [], 0]),
    ("due_schedules", [b"due", b"11", b"", [[b"n", b"10", b"x", b"2", *[b""] * 4, b"all", b"5", b"7"]], [], 0]),
    ("due_schedules", [b"due", b"11", b"", [[b"n", b"10", b"9", b"2", *[b""] * 4, b"bogus", b"5", b"7"]], [], 0]),
    ("fire_schedule", [b"fired", b"12", b"0", [[JOB, b"10", b"bogus"]]]),
    ("fire_schedule", [b"fired", b"12", b"0", [[JOB, b"10"]]]),
    ("fire_schedule", [b"fired", b"", b"0", []]),
    ("fire_schedule", [b"early"]),
    ("list_schedules", [b"schedules", b"11", 2, []]),
    ("list_schedules", [b"schedules", b"11", 1, [[b"n", b"12"]]]),
    ("list_schedules", [b"schedules", b"11", 0, [[b"n", b"12", [b"bogus"]]]]),
    ("list_schedules", [b"schedules", b"11", 0, [[b"n", b"soon", []]]]),
    ("fire_repeats", [b"fired", 2, [], []]),
    ("fire_repeats", [b"fired", 0, [[b"n"]], []]),
    ("fire_repeats", [b"fired", 0, [], None]),
)


@pytest.mark.parametrize("case", CASES, ids=str)
def test_sends_expected_keys_and_arguments_as_declared(case: CallCase) -> None:
    assert tuple(case.call.keys) == case.keys
    assert tuple(case.call.args) == case.args
    assert [type(arg) for arg in case.call.args] == [type(arg) for arg in case.args]
    declared = case.call.transition
    more_keys = len(case.call.keys) - len(declared.keys)
    more_args = len(case.call.args) - len(declared.args)
    assert more_keys <= 0 or declared.more_keys is not None
    assert more_args <= 0 or more_args % len(declared.more_args) == 0


@pytest.mark.parametrize(("call", "reply", "verdict"), VERDICTS)
def test_decodes_reply_to_verdict(call: Call[object], reply: Reply, verdict: object) -> None:
    decoded = call.decode(to_reply(reply))
    assert decoded == verdict
    assert type(decoded) is type(verdict)


def test_cases_cover_every_transition() -> None:
    assert {str(case) for case in CASES if case.verdicts} == {transition.name for transition in TRANSITIONS}


@pytest.mark.parametrize("case", CASES, ids=str)
def test_invalid_reply_raises_unexpected_reply(case: CallCase) -> None:
    for reply in INVALID:
        with pytest.raises(UnexpectedReplyError) as caught:
            case.call.decode(reply)
        assert caught.value.reply is reply
        assert caught.value.operation == case.call.description


@pytest.mark.parametrize(("name", "reply"), MALFORMED, ids=repr)
def test_partly_malformed_reply_is_rejected(name: str, reply: Reply) -> None:
    call = next(case.call for case in CASES if str(case) == name)
    with pytest.raises(ServerError if isinstance(reply, ErrorReply) else UnexpectedReplyError):
        call.decode(reply)


@pytest.mark.parametrize("case", [case for case in CASES if case.verdicts], ids=str)
def test_error_code_selects_exception_type(case: CallCase) -> None:
    for text, error_type in (
        ("EMQKIND x does not begin with JOB", ServerError),
        ("WRONGTYPE the row of x is not a hash", WrongTypeError),
        ("OOM command not allowed", OutOfMemoryError),
        ("READONLY You can't write", ServerError),
        ("LOADING the dataset", ServerError),
        ("NOPERM this user", NoPermissionError),
        ("ERR invalid argument", ServerError),
        ("EMQRATE unrecognized code", ServerError),
    ):
        with pytest.raises(error_type) as caught:
            case.call.decode(ErrorReply(text))
        assert type(caught.value) is error_type
        assert caught.value.code == text.split(maxsplit=1)[0]
        assert text in str(caught.value)
        assert caught.value.is_transient == text.startswith(("READONLY", "LOADING"))
        assert ("nothing was written" in str(caught.value)) == text.startswith(
            ("EMQKIND", "OOM", "READONLY", "LOADING")
        )


def test_description_names_the_job_or_queue() -> None:
    for case in CASES:
        description = case.call.description
        assert str(JOB) in description or description.endswith(
            ("of mail", "of a node id", "of the audit log", "registry", "of seen", "of api", "of boss")
        ), description
