"""Typical calls of every transition, each with a state in which it takes effect.

Cross-cutting suites use them to test properties of all transitions, such as atomicity and idempotence.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from echomq.protocol import Completion, NewJob, NewSchedule, UniqueKey, UniqueRule
from echomq.protocol.ack.calls import (
    bury,
    complete,
    complete_many,
    complete_recorded,
    complete_reported,
    delay,
    release,
    retry,
)
from echomq.protocol.ack.records import Retention
from echomq.protocol.attempt.calls import (
    add_log,
    clear_crashes,
    extend,
    extend_many,
    get_attempt_info,
    has_dependents,
    mark_started,
    mark_stopping,
    update_progress,
)
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, gwclaim, take, wake
from echomq.protocol.clock.calls import record_jump, rewind_times
from echomq.protocol.declarations.calls import declare
from echomq.protocol.enqueue.calls import (
    enqueue,
    enqueue_at,
    enqueue_in,
    enqueue_many,
    enqueue_unique,
    find_known,
    genqueue,
    get_children,
    mark_resent,
    sweep_unique,
)
from echomq.protocol.erasure import calls as erasure
from echomq.protocol.gates import calls as gates
from echomq.protocol.gates.records import EndedAttempt, LimiterMode, LimiterRule
from echomq.protocol.jobs.calls import cancel, move_to_front, promote_now, remove, reprocess, reschedule, update_data
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import (
    depth,
    gdrain,
    get_lane,
    glimit,
    gpause,
    greassign,
    gresume,
    gweight,
    lanes,
    waiting,
)
from echomq.protocol.limits.calls import (
    get_limits,
    get_max_backlog,
    pause_for,
    recheck_lanes,
    reserve_start,
    set_lane_limits,
    set_limits,
    set_max_backlog,
)
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import (
    find_due,
    greap_group,
    index_lanes,
    lead_sweeps,
    list_features,
    promote,
    purge,
    reap,
    recount_lanes,
    repair,
    sweep_expired,
)
from echomq.protocol.monitoring.calls import (
    append_audit,
    check_continuity,
    list_marks,
    list_queues,
    list_workers,
    publish_events,
    read_audit,
    read_control,
    read_reports,
    read_series,
    record_series,
    record_usage,
    register_queues,
    remove_worker,
    report_worker,
    set_control,
    store_stacks,
    unregister_queue,
)
from echomq.protocol.moves import calls as moves
from echomq.protocol.moves.calls import JobCopy
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from echomq.protocol.outbox.calls import finish_relay, relay, store_call
from echomq.protocol.outbox.records import MarkRule
from echomq.protocol.output.calls import append_output, read_output, sweep_output
from echomq.protocol.queries.calls import (
    browse,
    counts,
    get_job,
    get_position,
    get_state,
    logs,
    metrics,
    overview,
)
from echomq.protocol.queues.calls import (
    declared_limits,
    drain,
    is_paused,
    obliterate,
    pause,
    resume,
    set_concurrency,
    shard_count,
)
from echomq.protocol.records import Token
from echomq.protocol.results.calls import get_result, read_history, save_failures, watch_many
from echomq.protocol.retention.calls import (
    drop_failures,
    drop_records,
    index_results,
    list_failures,
    measure_records,
    retention_policy,
)
from echomq.protocol.retention.records import Failure, RetentionPolicy
from echomq.protocol.schedules.calls import (
    confirm_schedules,
    due_schedules,
    fire_repeats,
    fire_schedule,
    get_schedule,
    hand_over_schedule,
    list_schedules,
    pause_schedule,
    register_schedule,
    remove_schedule,
    resume_schedule,
    rewind_schedule,
    run_schedule,
)
from echomq.protocol.search.calls import count_scheduled, estimate_jobs, scan_jobs, sweep_tags
from echomq.protocol.search.records import ScanSource
from echomq.protocol.shared.calls import add_markers, campaign, get_election, get_markers, reserve_token
from echomq.protocol.states import CountName, SetName, StoredState
from echomq.protocol.steps.calls import load_journal, rerun_job, save_step, send_signal, suspend
from echomq.protocol.steps.records import Journal, NewRecord, Record, RecordKind, Suspension
from echomq.protocol.timing.misfire import FiringPlan, MisfirePolicy
from echomq.protocol.timing.triggers import Every
from echomq.protocol.workflows import calls as workflows
from echomq.protocol.workflows.records import InstructionBatch, WorkflowState
from tests.support.body import Body
from tests.support.case import Case
from tests.support.jobs import BLUE, GRANDPARENT, J1, J2, J3, J4, J5, J6, PARENT, RED
from tests.support.state import HOUR, NEVER, Seed
from tests.support.workflows import WORKFLOW, child_step, draft, node, seed_of

__all__ = ["SAMPLES", "Sample"]

Build = Callable[[Case], tuple[Seed, Call[object]]]


@dataclass(frozen=True, slots=True)
class Sample:
    """A named example. `build` returns the initial state and the call."""

    name: str
    build: Build

    def __str__(self) -> str:
        return self.name

    def load(self, body: Body, keys: QueueKeys) -> Call[object]:
        """Replace the database with the initial state and return the call."""
        seed, call = self.build(Case(body, keys))
        body.flush()
        body.load(seed.state())
        return call


CHILD: Final = {"parent": PARENT.encode(), "group": RED.encode()}


def _family(case: Case) -> Seed:
    """A waiting parent that has a parent of its own, and a lane at its limit with one waiting job."""
    seed = case.seed().awaiting_children(PARENT, 1, parent=GRANDPARENT, group=BLUE.encode())
    seed.in_flight(RED, 1).limit(RED, 1)
    return seed.pending(J4, group=RED.encode())


_RETENTION: Final = Retention(receipt_ttl_ms=HOUR, max_jobs=2, max_bytes=1000, max_age_ms=HOUR)


def _with_tags(case: Case, seed: Seed) -> Seed:
    for name, score in ((b"tags", 0), (b"tags:due", -1)):
        for job in (J1, J2):
            seed.member(case.keys.base + name, b"a " + job.encode(), score)
    return seed


def _with_history(case: Case, seed: Seed) -> Seed:
    return seed.list_items(case.keys.history, b"1 1 217 1 217 %b " % J3.encode()).string(
        case.keys.history + b":1", b"old"
    )


def _child(case: Case, attempts: int = 1, *, expires: int = 1, **fields: bytes) -> Seed:
    return _family(case).active(J1, attempts, expires=expires, **CHILD, **fields)


def _dead_child(case: Case) -> Seed:
    return _family(case).dead(J1, 3, last_error=b"e", died_at=-2, **CHILD)


_HOURLY: Final = RateLimit(1, HOUR)


_ORDERED = LimiterRule(1, mode=LimiterMode.BLOCK)


def _gated(case: Case) -> Seed:
    """J1 has completed, J2 is blocked behind it, and J3 has just been claimed."""
    keys = case.keys
    seed = case.seed().scheduled(J2, due=NEVER, attempts=1, wait=b"1 blocked t:k", gate=b"t:k").active(J3, 1, expires=1)
    seed.member(keys.gate("line", "t:k"), J1, 1).member(keys.gate("line", "t:k"), J2, 2)
    seed.member(keys.gate("waiting", "t:k"), J2, 0).member(keys.gate("holders", "t:k"), J1, -1)
    return seed.member(keys.gates, b"t:k", 0).fields(keys.gate_rules, **{"t:": b"1||block|99999999999999", "u": b"2||"})


def _paused_gate(case: Case, hour: int = 1) -> Seed:
    """As `_gated`, with a pause that ends at `hour`."""
    keys = case.keys
    seed = _gated(case).member(keys.gate_pauses, b"t:k", case.body.at_ms(hour))
    return seed.fields(keys.base + b"gate_pause_info", **{"t:k": b"3600000 %b " % J2.encode()})


def _gated_in_lane(case: Case) -> Seed:
    return _gated(case).member(case.keys.gate_lanes, J2, 0x293ABB6B76D77)  # The score of the lane acme.


def _lanes_at_gate(case: Case) -> Seed:
    """J1 and J2 wait in two lanes at a gate that has room, and J3 has just been claimed in a third lane."""
    keys = case.keys
    seed = case.seed().active(J3, 1, expires=1, group=b"acme").in_flight("acme", 1)
    for job, lane, band in ((J1, RED, 256), (J2, BLUE, 512)):
        seed.scheduled(job, due=NEVER, attempts=1, wait=b"1 blocked u", group=lane.encode())
        seed.member(keys.gate("waiting", "u"), job, band).member(keys.gate("share", "u"), b"%d" % band, 0)
    return seed.member(keys.gate("share", "u"), b"", 0).member(keys.gates, b"u", 0).fields(keys.gate_rules, u=b"1||")


def _throttled(case: Case) -> Seed:
    return _lanes(case).throttled(RED, until=1)


def _lanes(case: Case) -> Seed:
    """Two lanes and the flat set, with pending jobs and lane settings."""
    seed = case.seed().pending(J1, group=RED.encode()).pending(J2, group=RED.encode()).pending(J3, group=BLUE.encode())
    return seed.pending(J4).weight(RED, 2).limit(BLUE, 3)


def _watched_by_many(case: Case) -> Seed:
    """A completed job, a job that already has watchers, and a waiting parent."""
    kept = case.keys.job_result(J1)
    seed = case.seed().fields(kept, result=b"r", attempts=1, completed_at=0).active(J2, 1, expires=1, watchers=b"a b")
    seed.ttls[kept] = 2
    return seed.row(J3, state=b"awaiting_children")


def _with_subkeys(seed: Seed) -> Seed:
    row = seed.keys.job(J1)
    return seed.list_items(row + b":logs", b"a").fields(row + b":processed", x=b"1")


_CHAIN: Final = (node(1, lane=RED), node(2, 0), node(3, 0, delay_ms=HOUR))


def _workflow(case: Case, *calls: Call[object]) -> Seed:
    """A workflow whose first node has been enqueued, after these further calls."""
    start = [*draft(case.keys, _CHAIN), workflows.commit_workflow(case.keys, WORKFLOW, b"t"), workflows.pump(case.keys)]
    return seed_of(case.keys, [*start, *calls])


def _failed_workflow(case: Case) -> Seed:
    return _workflow(case, cancel(case.keys, J1), workflows.pump(case.keys))


def _reporting_workflow(case: Case) -> Seed:
    return _workflow(case, gclaim(case.keys, lease_ms=HOUR), complete(case.keys, J1, Token(1), result=b"r"))


def _overdue_workflow(case: Case) -> Seed:
    return _failed_workflow(case).member(case.keys.workflows + b":due", WORKFLOW, -1)


_ENQUEUE_NODE: Final = InstructionBatch(
    "", 7, (b"enqueue\0%b\0%b\0\0\0000\0000\0x" % (WORKFLOW.encode(), J1.encode()),)
)

_TARGET: Final = QueueKeys("target")


def _copy(case: Case) -> JobCopy:
    return JobCopy(case.keys, J1, b"pending", b"0", (b"attempts", b"0", b"payload", b"x"))


_THREE = Token(3)
_ONE = Token(1)
_NAP = NewRecord("nap", RecordKind.SLEEP, delay_ms=HOUR)


def _relay(keys: QueueKeys) -> Call[object]:
    call = store_call(enqueue(keys, J1, b"p"))
    return relay(keys, J1, call, marker_id="t", deadline_ms=2**50, mark=MarkRule.CREATED)


SAMPLES: Final = (
    Sample("enqueue", lambda c: (c.seed().pending(J2), enqueue(c.keys, J1, b"x", max_attempts=2))),
    Sample(
        "enqueue_many", lambda c: (c.seed().pending(J2), enqueue_many(c.keys, [NewJob(J1, b"x"), NewJob(J3, b"y")]))
    ),
    Sample("begin_move", lambda c: (_lanes(c), moves.begin_move(c.keys, J1, StoredState.PENDING, (_TARGET, J4)))),
    Sample("accept_move", lambda c: (c.seed(), moves.accept_move(_copy(c)))),
    Sample(
        "finish_move",
        lambda c: (c.seed().dead(J1, moved_to=f"target {J4} dead 0".encode()), moves.finish_move(c.keys, J1, J4)),
    ),
    Sample("list_moves", lambda c: (c.seed(), moves.list_moves(c.keys))),
    Sample("get_move", lambda c: (c.seed(), moves.get_move(c.keys, J1))),
    Sample("get_children", lambda c: (c.seed().awaiting_children(J2, 1), get_children(c.keys, J2))),
    Sample("enqueue_in", lambda c: (c.seed(), enqueue_in(c.keys, J1, b"x", delay_ms=HOUR))),
    Sample("enqueue_at", lambda c: (c.seed(), enqueue_at(c.keys, J1, b"x", at_ms=c.body.at_ms(3)))),
    Sample("enqueue_unique", lambda c: (c.seed(), enqueue_unique(c.keys, J1, b"x", UniqueKey("k"), lane=RED))),
    Sample(
        "enqueue_unique debounced",
        lambda c: (c.seed(), enqueue_unique(c.keys, J1, b"x", UniqueKey("k", UniqueRule.DEBOUNCE), delay_ms=HOUR)),
    ),
    Sample(
        "rerun_job",
        lambda c: (
            c.seed().dead(J2, 1),
            rerun_job(
                c.keys,
                NewJob(J1, b"x", lane=RED, unique=UniqueKey("k")),
                [Record("a", 1, RecordKind.RESULT, 1, 0, b"1", place="branch")],
                J2,
                (1, Journal()),
            ),
        ),
    ),
    Sample("find_known", lambda c: (c.seed().awaiting_children(J2, 1), find_known(c.keys, [J1, J2]))),
    Sample("mark_resent", lambda c: (c.seed(), mark_resent(c.keys, [J1, J2]))),
    Sample(
        "sweep_unique",
        lambda c: (c.seed().member(c.keys.unique, b"k", -1), sweep_unique(c.keys, recheck_ms=HOUR)),
    ),
    Sample("claim", lambda c: (c.seed().pending(J1).pending(J2), claim(c.keys, lease_ms=HOUR))),
    Sample("is_paused", lambda c: (c.seed().paused(), is_paused(c.keys))),
    Sample(
        "complete", lambda c: (_with_subkeys(_child(c)), complete(c.keys, J1, _ONE, result=b"r", result_ttl_ms=HOUR))
    ),
    Sample("complete late", lambda c: (_family(c).pending(J1, 1), complete(c.keys, J1, _ONE, result=b"r"))),
    Sample(
        "complete with remote parent",
        lambda c: (c.seed().active(J1, 1, expires=1, parent=PARENT, parent_queue=b"other"), complete(c.keys, J1, _ONE)),
    ),
    Sample(
        "complete_many",
        lambda c: (
            _child(c).active(J2, 1, expires=1),
            complete_many(c.keys, [Completion(J1, _ONE, b"r", HOUR), Completion(J2, _ONE)]),
        ),
    ),
    Sample(
        "complete_recorded",
        lambda c: (
            _with_history(c, c.seed().active(J1, 1, expires=1, group=b"red", watchers=b"a").active(J2, 1, expires=1)),
            complete_recorded(c.keys, [Completion(J1, _ONE, b"r", HOUR), Completion(J2, _ONE)], b"new", _RETENTION),
        ),
    ),
    Sample(
        "complete_reported",
        lambda c: (
            _with_history(c, c.seed().active(J1, 1, expires=1, progress=b"stored").active(J2, 1, expires=1)),
            complete_reported(
                c.keys, [Completion(job, _ONE, None, HOUR) for job in (J1, J2)], [b"", b"unsent"], b"new", _RETENTION
            ),
        ),
    ),
    Sample("publish_events", lambda c: (c.seed(), publish_events(c.keys, [b"first", b"second"]))),
    Sample("read_history", lambda c: (_with_history(c, c.seed()), read_history(c.keys, before=5, job_ids=[J3]))),
    Sample("save_failures", lambda c: (_child(c), save_failures(c.keys, J1, _ONE, b"f"))),
    Sample("retry", lambda c: (_child(c), retry(c.keys, J1, _ONE, delay_ms=HOUR, max_attempts=3, error="e"))),
    Sample("retry dead", lambda c: (_child(c, 3), retry(c.keys, J1, _THREE, delay_ms=HOUR, max_attempts=3, error="e"))),
    Sample(
        "retry dead ignored",
        lambda c: (
            _child(c, 3, parent_policy=b"id"),
            retry(c.keys, J1, _THREE, delay_ms=HOUR, max_attempts=3, error="e"),
        ),
    ),
    Sample(
        "complete_many late",
        lambda c: (c.seed().pending(J1, 1).pending(J2, 1), complete_many(c.keys, [Completion(J1, _ONE)])),
    ),
    Sample(
        "retry dead flat",
        lambda c: (
            c.seed().active(J1, 3, expires=1),
            retry(c.keys, J1, _THREE, delay_ms=HOUR, max_attempts=3, error="e"),
        ),
    ),
    Sample(
        "retry flat",
        lambda c: (c.seed().pending(J1, 1), retry(c.keys, J1, _ONE, delay_ms=HOUR, max_attempts=3, error="e")),
    ),
    Sample("bury", lambda c: (_child(c), bury(c.keys, J1, _ONE, error="e"))),
    Sample(
        "save_step checkpoint",
        lambda c: (
            _child(c, checkpoint=b"a"),
            save_step(c.keys, J1, _ONE, NewRecord("checkpoint", RecordKind.CHECKPOINT, b"b")),
        ),
    ),
    Sample("has_dependents", lambda c: (_child(c), has_dependents(c.keys, [J2, J1]))),
    Sample("mark_started", lambda c: (_child(c, 3, prefetched=b"3"), mark_started(c.keys, [(J1, Token(3))]))),
    Sample("clear_crashes", lambda c: (_child(c), clear_crashes(c.keys, J1, _ONE))),
    Sample("mark_stopping", lambda c: (_child(c, 3), mark_stopping(c.keys, [(J1, Token(3))]))),
    Sample("save_step late", lambda c: (c.seed().pending(J1, 1), save_step(c.keys, J1, _ONE, _NAP))),
    Sample("save_step", lambda c: (_child(c, steps=b"1 5"), save_step(c.keys, J1, _ONE, _NAP))),
    Sample("load_journal", lambda c: (_child(c, signals=b"1 5"), load_journal(c.keys, J1))),
    Sample("suspend", lambda c: (_child(c), suspend(c.keys, J1, _ONE, Suspension("a", 10**14, ("go",))))),
    Sample("cancel with steps", lambda c: (c.seed().scheduled(J1, 1, due=1, steps=b"1 0"), cancel(c.keys, J1))),
    Sample("suspend due", lambda c: (_child(c), suspend(c.keys, J1, _ONE, Suspension("a")))),
    Sample(
        "send_signal",
        lambda c: (
            c.seed().scheduled(J1, 1, due=1, wait=b"1 signal a\ngo"),
            send_signal(c.keys, J1, "go", b"1", key="k"),
        ),
    ),
    Sample(
        "get_attempt_info",
        lambda c: (
            _child(c, 3, unspent=b"1", checkpoint=b"a", cancel=b"r").pending(J2),
            get_attempt_info(c.keys, [J1, J2, J3]),
        ),
    ),
    Sample("cancel", lambda c: (_with_subkeys(_family(c).pending(J1, **CHILD)), cancel(c.keys, J1, reason="r"))),
    Sample("cancel flat", lambda c: (_with_subkeys(c.seed().pending(J1)), cancel(c.keys, J1))),
    Sample("cancel scheduled", lambda c: (c.seed().scheduled(J1, due=1), cancel(c.keys, J1))),
    Sample("cancel active", lambda c: (_child(c), cancel(c.keys, J1, reason="r"))),
    Sample("cancel dead", lambda c: (_dead_child(c), cancel(c.keys, J1, reason="r"))),
    Sample("watch_many", lambda c: (_watched_by_many(c), watch_many(c.keys, "me", [J1, J2, J3, J4]))),
    Sample(
        "complete watched",
        lambda c: (c.seed().active(J1, 1, expires=1, watchers=b"a b"), complete(c.keys, J1, _ONE, result=b"r")),
    ),
    Sample(
        "complete_many watched",
        lambda c: (_child(c, watchers=b"a").active(J2, 1, expires=1), complete_many(c.keys, [Completion(J1, _ONE)])),
    ),
    Sample("bury watched", lambda c: (_child(c, watchers=b"a"), bury(c.keys, J1, _ONE, error="e"))),
    Sample("reap watched", lambda c: (_child(c, 3, expires=-1, watchers=b"a"), reap(c.keys, max_attempts=3))),
    Sample("remove watched", lambda c: (c.seed().pending(J1, watchers=b"a"), remove(c.keys, J1))),
    Sample("cancel watched", lambda c: (c.seed().pending(J1, watchers=b"a"), cancel(c.keys, J1))),
    Sample("delay flat", lambda c: (c.seed().pending(J1, 1), delay(c.keys, J1, _ONE, delay_ms=HOUR))),
    Sample("reap dead flat", lambda c: (c.seed().active(J1, 3, expires=-1), reap(c.keys, max_attempts=3))),
    Sample("release", lambda c: (_child(c), release(c.keys, J1, _ONE))),
    Sample("release flat", lambda c: (c.seed().active(J1, 1, expires=1), release(c.keys, J1, _ONE))),
    Sample("delay", lambda c: (_child(c), delay(c.keys, J1, _ONE, delay_ms=HOUR, uncounted=True, unknown_deferrals=1))),
    Sample("extend", lambda c: (_child(c), extend(c.keys, J1, _ONE, lease_ms=3 * HOUR))),
    Sample(
        "extend_many",
        lambda c: (
            _child(c).active(J2, 1, expires=1),
            extend_many(c.keys, [(J1, _ONE), (J2, _ONE)], lease_ms=3 * HOUR),
        ),
    ),
    Sample(
        "promote", lambda c: (c.seed().scheduled(J1, due=-1, group=RED.encode()).scheduled(J2, due=-1), promote(c.keys))
    ),
    Sample("promote_now", lambda c: (c.seed().scheduled(J1, due=1, group=RED.encode()), promote_now(c.keys, J1))),
    Sample("move_to_front", lambda c: (c.seed().pending(J1).pending(J2), move_to_front(c.keys, J2, task="send"))),
    Sample("promote_now flat", lambda c: (c.seed().scheduled(J1, due=1), promote_now(c.keys, J1))),
    Sample("reschedule", lambda c: (c.seed().scheduled(J1, due=1), reschedule(c.keys, J1, at_ms=c.body.at_ms(5)))),
    Sample("reap", lambda c: (_child(c, expires=-1).active(J2, 1, expires=-1), reap(c.keys, max_attempts=3))),
    Sample(
        "reap last",
        lambda c: (
            _child(c, 4, expires=-1, prefetched=b"4", unspent=b"1").active(J2, 2, expires=-1),
            reap(c.keys, max_attempts=3),
        ),
    ),
    Sample("reap dead", lambda c: (_child(c, 3, expires=-1), reap(c.keys, max_attempts=3))),
    Sample("browse", lambda c: (c.seed().scheduled(J1, due=1), browse(c.keys, SetName.SCHEDULE))),
    Sample("browse pending", lambda c: (c.seed().pending(J1), browse(c.keys, SetName.PENDING))),
    Sample("browse a lane", lambda c: (_lanes(c), browse(c.keys, SetName.PENDING, lane=RED))),
    Sample("update_data", lambda c: (c.seed().active(J1, 1, expires=1), update_data(c.keys, J1, b"x", token=_ONE))),
    Sample(
        "update_progress", lambda c: (c.seed().active(J1, 1, expires=1), update_progress(c.keys, J1, b"x", token=_ONE))
    ),
    Sample("add_log", lambda c: (c.seed().active(J1, 1, expires=1), add_log(c.keys, J1, b"x", token=_ONE))),
    Sample(
        "append_output",
        lambda c: (
            c.seed().active(J1, 1, expires=1),
            append_output(c.keys, J1, _ONE, [b"x"], writer="w", first=1, keep_ms=HOUR),
        ),
    ),
    Sample("read_output", lambda c: (c.seed().pending(J1).output(J1, b"log 0 1"), read_output(c.keys, J1))),
    Sample("sweep_output", lambda c: (c.seed().output(J1, b"x", due=-1), sweep_output(c.keys))),
    Sample("logs", lambda c: (_with_subkeys(c.seed().pending(J1)), logs(c.keys, J1))),
    Sample(
        "remove",
        lambda c: (
            _with_subkeys(_child(c)).member(c.keys.active, J1, -1).string(c.keys.dedup("d"), J1),
            remove(c.keys, J1, dedup_id="d"),
        ),
    ),
    Sample("remove waiting", lambda c: (_family(c).pending(J1, **CHILD), remove(c.keys, J1))),
    Sample("reprocess", lambda c: (_dead_child(c), reprocess(c.keys, J1, reset_attempts=True))),
    Sample("reprocess flat", lambda c: (c.seed().dead(J1, 3), reprocess(c.keys, J1))),
    Sample("purge", lambda c: (_with_subkeys(_dead_child(c)), purge(c.keys, age_ms=HOUR))),
    Sample("repair", lambda c: (c.seed().row(J1, state=b"active", attempts=1).row(J2, state=b"dead"), repair(c.keys))),
    Sample("index_lanes", lambda c: (_lanes(c).live_lanes(RED, "emptied"), index_lanes(c.keys))),
    Sample("sweep_expired", lambda c: (c.seed().expires(c.keys.bucket, -1), sweep_expired(c.keys))),
    Sample("index_results", lambda c: (c.seed(), index_results(c.keys, "t", [J1], size=9, ttl_ms=HOUR))),
    Sample("measure_records", lambda c: (c.seed().dead(J1), measure_records(c.keys))),
    Sample("drop_records", lambda c: (c.seed(), drop_records(c.keys, "workflows", keep_bytes=0))),
    Sample("list_failures", lambda c: (c.seed().dead(J1), list_failures(c.keys, "dead"))),
    Sample(
        "drop_failures",
        lambda c: (c.seed().dead(J1), drop_failures(c.keys, [Failure(2**50, "dead", J1.encode())], keep_bytes=0)),
    ),
    Sample("retention_policy", lambda c: (c.seed(), retention_policy(c.keys, RetentionPolicy("forever")))),
    Sample("find_due", lambda c: (c.seed().active(J1, 1, expires=-1), find_due(c.keys))),
    Sample("lead_sweeps", lambda c: (c.seed(), lead_sweeps(None, "group", "a", ttl_ms=HOUR))),
    Sample("list_features", lambda c: (_lanes(c), list_features(c.keys))),
    Sample("recount_lanes", lambda c: (_lanes(c).in_flight(BLUE, 3), recount_lanes(c.keys, max_active=10))),
    Sample("counts", lambda c: (c.seed().pending(J1).completed(1).failed(1), counts(c.keys))),
    Sample("overview", lambda c: (c.seed().pending(J1).scheduled(J2, due=-1).concurrency(2), overview(c.keys))),
    Sample("get_position", lambda c: (c.seed().pending(J1), get_position(c.keys, SetName.PENDING, J1))),
    Sample("scan_jobs", lambda c: (_lanes(c), scan_jobs(c.keys, ScanSource.PENDING, contains=[(b"p", b"q")]))),
    Sample("estimate_jobs", lambda c: (_with_history(c, _lanes(c)), estimate_jobs(c.keys))),
    Sample("count_scheduled", lambda c: (c.seed().scheduled(J1, 1, due=1, last_error=b"e"), count_scheduled(c.keys))),
    Sample("erase", lambda c: (c.seed().pending(J1), erasure.erase(c.keys, J1))),
    Sample("erase_node", lambda c: (c.seed(), erasure.erase_node(c.keys, J2, J1))),
    Sample("erase_records", lambda c: (_with_tags(c, c.seed()), erasure.erase_records(c.keys, [b"a " + J1.encode()]))),
    Sample("erase_entry", lambda c: (c.seed(), erasure.erase_entry(c.keys.base + b"flow:rejected", b"a", b"b"))),
    Sample("erase_usage", lambda c: (c.seed(), erasure.erase_usage(c.keys, "red"))),
    Sample("find_rows", lambda c: (c.seed().dead(J1), erasure.find_rows(c.keys))),
    Sample("find_unlisted", lambda c: (_with_history(c, c.seed()), erasure.find_unlisted(c.keys))),
    Sample("read_stored", lambda c: (_with_tags(c, c.seed()), erasure.read_stored(c.keys, "tags:due"))),
    Sample("sweep_tags", lambda c: (_with_tags(c, c.seed().pending(J1)), sweep_tags(c.keys, recheck_ms=HOUR))),
    Sample("enqueue tagged", lambda c: (c.seed(), enqueue(c.keys, J1, b'{"$tags":"a b"}'))),
    Sample("get_job", lambda c: (c.seed().pending(J1), get_job(c.keys, J1))),
    Sample("get_state", lambda c: (c.seed().pending(J1, group=RED.encode()), get_state(c.keys, J1))),
    Sample("get_result", lambda c: (c.seed().dead(J1, 1, last_error=b"e"), get_result(c.keys, J1))),
    Sample("metrics", lambda c: (c.seed().failed(1), metrics(c.keys, CountName.FAILED))),
    Sample("pause", lambda c: (c.seed(), pause(c.keys))),
    Sample("resume", lambda c: (c.seed().paused(), resume(c.keys))),
    Sample("drain", lambda c: (_with_subkeys(c.seed().pending(J1).scheduled(J2, due=1)), drain(c.keys, schedule=True))),
    Sample("obliterate", lambda c: (_with_subkeys(c.seed().paused().pending(J1)), obliterate(c.keys))),
    Sample("genqueue", lambda c: (c.seed().pending(J2), genqueue(c.keys, J1, b"x", lane=RED, max_attempts=2))),
    Sample("genqueue non-empty", lambda c: (_lanes(c).delete_job(J1), genqueue(c.keys, J1, b"x", lane=RED))),
    Sample(
        "enqueue_many into lanes",
        lambda c: (
            _lanes(c).delete_job(J1).delete_job(J3),
            enqueue_many(c.keys, [NewJob(J1, b"x", lane=RED), NewJob(J3, b"y", 3, BLUE), NewJob(PARENT, b"z")]),
        ),
    ),
    Sample("enqueue_in into a lane", lambda c: (c.seed(), enqueue_in(c.keys, J1, b"x", delay_ms=HOUR, lane=RED))),
    Sample("gclaim", lambda c: (_lanes(c), gclaim(c.keys, lease_ms=HOUR))),
    Sample("gclaim the last", lambda c: (c.seed().pending(J1, group=RED.encode()), gclaim(c.keys, lease_ms=HOUR))),
    Sample("gwclaim", lambda c: (_lanes(c), gwclaim(c.keys, lease_ms=HOUR))),
    Sample("gbclaim", lambda c: (_lanes(c), gbclaim(c.keys, lease_ms=HOUR, size=50))),
    Sample("take", lambda c: (_lanes(c), take(c.keys, lease_ms=HOUR, size=2, wakeups=b"5", timekeeper="me"))),
    Sample(
        "take all",
        lambda c: (
            _lanes(c).row(J1, attempts=1).concurrency(9).queued_wakeups(1).scheduled(PARENT, due=1),
            take(c.keys, lease_ms=HOUR, size=9, wakeups=b"beat", timekeeper="me", park_ms=HOUR),
        ),
    ),
    Sample(
        "take flat",
        lambda c: (
            c.seed().pending(J1).pending(J2).pending(J3),
            take(c.keys, lease_ms=HOUR, size=2, wakeups=b"5", timekeeper="me"),
        ),
    ),
    Sample(
        "take all flat",
        lambda c: (
            c.seed().pending(J1, 1).pending(J2).concurrency(9).queued_wakeups(1).scheduled(PARENT, due=1),
            take(c.keys, lease_ms=HOUR, size=9, wakeups=b"beat", timekeeper="me", park_ms=HOUR),
        ),
    ),
    Sample("wake", lambda c: (_lanes(c).watched("me", until=1), wake(c.keys, wakeups=3, timekeeper="me"))),
    Sample("gweight", lambda c: (_lanes(c), gweight(c.keys, BLUE, 5))),
    Sample("gweight none", lambda c: (_lanes(c), gweight(c.keys, RED, None))),
    Sample("gpause", lambda c: (_lanes(c), gpause(c.keys, RED))),
    Sample("gresume", lambda c: (_lanes(c).paused_lanes(RED), gresume(c.keys, RED))),
    Sample("glimit", lambda c: (_lanes(c).in_flight(RED, 1), glimit(c.keys, RED, 1))),
    Sample("glimit none", lambda c: (_lanes(c).in_flight(BLUE, 3), glimit(c.keys, BLUE, None))),
    Sample(
        "set_limits", lambda c: (_lanes(c), set_limits(c.keys, rate=_HOURLY, lane_rate=_HOURLY, lane_concurrency=2))
    ),
    Sample("set_lane_limits", lambda c: (_lanes(c), set_lane_limits(c.keys, RED, rate=_HOURLY, concurrency=5))),
    Sample(
        "recheck_lanes", lambda c: (_throttled(c).fields(c.keys.group_defaults, recheck=b""), recheck_lanes(c.keys))
    ),
    Sample("pause_for", lambda c: (_lanes(c), pause_for(c.keys, duration_ms=HOUR))),
    Sample("pause_for lane", lambda c: (_lanes(c), pause_for(c.keys, duration_ms=HOUR, lane=RED))),
    Sample(
        "reserve_start",
        lambda c: (_child(c).fields(c.keys.meta, rate=_HOURLY.encode()), reserve_start(c.keys, J1, _ONE, held_ms=HOUR)),
    ),
    Sample("admit", lambda c: (_gated(c), gates.admit(c.keys, J3, _ONE, declared=("t:other", _ORDERED), task="u"))),
    Sample(
        "admit_many",
        lambda c: (
            _gated(c),
            gates.admit_many(c.keys, [gates.admit(c.keys, J3, _ONE, declared=("t:other", _ORDERED), task="u")]),
        ),
    ),
    Sample("block", lambda c: (_gated(c), gates.block(c.keys, J3, _ONE, "t:k"))),
    Sample("advance_gates", lambda c: (_gated(c), gates.advance_gates(c.keys, [("t:k", EndedAttempt(J1, "red", 50))]))),
    Sample("block behind other lanes", lambda c: (_lanes_at_gate(c), gates.block(c.keys, J3, _ONE, "u"))),
    Sample(
        "block under a rate",
        lambda c: (_gated(c).fields(c.keys.meta, rate=b"1 3600000 1"), gates.block(c.keys, J3, _ONE, "t:k")),
    ),
    Sample("advance_gates with lanes", lambda c: (_lanes_at_gate(c), gates.advance_gates(c.keys, [("u", None)]))),
    Sample("sweep_gates", lambda c: (_gated(c), gates.sweep_gates(c.keys, {"t": _ORDERED}))),
    Sample("set_task_rule", lambda c: (_gated(c), gates.set_task_rule(c.keys, "t", paused=True, rate=_HOURLY))),
    Sample(
        "block_and_pause",
        lambda c: (
            _gated(c).fields(c.keys.job(J3), gate=b"t:k"),
            gates.block_and_pause(c.keys, J3, _ONE, duration_ms=HOUR),
        ),
    ),
    Sample("pause_gate", lambda c: (_gated(c), gates.pause_gate(c.keys, "t:k", duration_ms=HOUR))),
    Sample("resume_gate", lambda c: (_paused_gate(c), gates.resume_gate(c.keys, "t:k"))),
    Sample("get_gate_pauses", lambda c: (_paused_gate(c), gates.get_gate_pauses(c.keys))),
    Sample("sweep_gates with an old pause", lambda c: (_paused_gate(c, -30), gates.sweep_gates(c.keys, {}))),
    Sample("get_task_rules", lambda c: (_gated(c), gates.get_task_rules(c.keys))),
    Sample("count_blocked", lambda c: (_gated_in_lane(c), gates.count_blocked(c.keys, "acme"))),
    Sample("get_blocker", lambda c: (_gated(c), gates.get_blocker(c.keys, J2))),
    Sample("get_limits", lambda c: (_throttled(c), get_limits(c.keys, [RED, BLUE]))),
    Sample("greassign", lambda c: (_lanes(c), greassign(c.keys, J3, RED))),
    Sample("gdrain", lambda c: (_with_subkeys(_lanes(c)), gdrain(c.keys, RED))),
    Sample("greap_group", lambda c: (_child(c, expires=-1), greap_group(c.keys, RED, max_attempts=3))),
    Sample("greap_group dead", lambda c: (_child(c, 3, expires=-1), greap_group(c.keys, RED, max_attempts=3))),
    Sample("depth", lambda c: (_lanes(c), depth(c.keys, RED))),
    Sample("lanes", lambda c: (_lanes(c).paused_lanes("other"), lanes(c.keys, limit=2))),
    Sample("lanes one", lambda c: (_lanes(c).weight(RED, 3).limit(RED, 7), get_lane(c.keys, RED))),
    Sample("waiting top", lambda c: (_lanes(c).weight(RED, 3).paused_lanes(RED), waiting(c.keys, top=1))),
    Sample("waiting throttled", lambda c: (_throttled(c), waiting(c.keys))),
    Sample("waiting", lambda c: (_lanes(c), waiting(c.keys))),
    Sample("declared_limits", lambda c: (_lanes(c), declared_limits(c.keys))),
    Sample("declared_limits store", lambda c: (_lanes(c), declared_limits(c.keys, b"{}"))),
    Sample("shard_count", lambda c: (_lanes(c), shard_count(c.keys))),
    Sample("shard_count store", lambda c: (_lanes(c), shard_count(c.keys, count=12))),
    Sample("set_concurrency", lambda c: (_lanes(c), set_concurrency(c.keys, 5))),
    Sample("set_concurrency none", lambda c: (_lanes(c).concurrency(2), set_concurrency(c.keys, None))),
    Sample("resume with work", lambda c: (_lanes(c).paused().concurrency(2), resume(c.keys))),
    Sample(
        "complete at the queue limit",
        lambda c: (_lanes(c).concurrency(1).active(PARENT, 1, expires=1), complete(c.keys, PARENT, _ONE)),
    ),
    Sample(
        "register_schedule",
        lambda c: (
            c.seed().schedule("s", due=5),
            register_schedule(c.keys, NewSchedule(name="t", trigger=Every.from_ms(HOUR), payload=b"x", lane=RED)),
        ),
    ),
    Sample(
        "register_schedule update",
        lambda c: (
            c.seed().cron("s", due=5, group=BLUE.encode()),
            register_schedule(
                c.keys,
                NewSchedule(
                    name="s",
                    trigger=Every.from_ms(2 * HOUR, c.body.at_ms(1)),
                    payload=b"x",
                    max_attempts=3,
                    misfire=MisfirePolicy.all(),
                ),
            ),
        ),
    ),
    Sample("remove_schedule", lambda c: (c.seed().schedule("s", due=5), remove_schedule(c.keys, "s"))),
    Sample("confirm_schedules", lambda c: (c.seed().schedule("s", due=5), confirm_schedules(c.keys, {"s": "v1"}))),
    Sample(
        "hand_over_schedule",
        lambda c: (c.seed().schedule("s", due=5), hand_over_schedule(c.keys, "s", epoch=7)),
    ),
    Sample(
        "declare",
        lambda c: (
            c.seed().member(b"{emq}:declarers", b"r w", -1),
            declare(None, [], worker_id="w", ttl_ms=HOUR),
        ),
    ),
    Sample(
        "check_clock", lambda c: (c.seed().active(J1, expires=-1), record_jump(c.keys, HOUR, total_ms=0, lease_ms=HOUR))
    ),
    Sample("rewind_times", lambda c: (c.seed().expires(c.keys.bucket, 5), rewind_times(c.keys))),
    Sample(
        "rewind_schedule", lambda c: (c.seed().schedule("s", due=5), rewind_schedule(c.keys, "s", due_ms=2, next_ms=1))
    ),
    Sample("pause_schedule", lambda c: (c.seed().schedule("s", due=5), pause_schedule(c.keys, "s"))),
    Sample("resume_schedule", lambda c: (c.seed().schedule("s", due=NEVER, paused=b"1"), resume_schedule(c.keys, "s"))),
    Sample(
        "run_schedule",
        lambda c: (_lanes(c).schedule("s", due=5, group=RED.encode(), max_attempts=3), run_schedule(c.keys, "s", J5)),
    ),
    Sample("run_schedule flat", lambda c: (c.seed().schedule("s", due=5), run_schedule(c.keys, "s", J5, tick_ms=7))),
    Sample(
        "due_schedules",
        lambda c: (c.seed().schedule("s", due=-1).cron("t", due=-2).schedule("u", due=3), due_schedules(c.keys)),
    ),
    Sample(
        "fire_schedule",
        lambda c: (
            _lanes(c).schedule("s", due=-2, group=RED.encode(), max_attempts=3, missed=b"all"),
            fire_schedule(c.keys, "s", due_ms=c.body.at_ms(-2), jobs=[J5, J6]),
        ),
    ),
    Sample(
        "fire_schedule cron",
        lambda c: (
            c.seed().cron("s", due=-2, overlap=b"skip", last_id=J1, fires=3, dropped=1),
            fire_schedule(
                c.keys,
                "s",
                due_ms=c.body.at_ms(-2),
                jobs=[J5, J6],
                plan=FiringPlan((c.body.at_ms(-2), c.body.at_ms(-1)), 4, c.body.at_ms(3)),
            ),
        ),
    ),
    Sample(
        "list_schedules",
        lambda c: (c.seed().schedule("s", due=5).cron("t", due=NEVER, paused=b"1"), list_schedules(c.keys)),
    ),
    Sample("list_schedules one", lambda c: (c.seed().schedule("s", due=5), get_schedule(c.keys, "s"))),
    Sample(
        "fire_repeats",
        lambda c: (c.seed().repeat("s", due=-2).repeat("t", due=1).pending(J1), fire_repeats(c.keys, [J5, J6])),
    ),
    Sample("set_max_backlog", lambda c: (c.seed().fields(c.keys.backlog, max=1), set_max_backlog(c.keys, 2))),
    Sample("get_max_backlog", lambda c: (c.seed().fields(c.keys.backlog, max=1), get_max_backlog(c.keys, [RED]))),
    Sample(
        "take_notices",
        lambda c: (
            c.seed().list_items(c.keys.base + b"notices:discards", b"a", b"b"),
            take_notices(c.keys, Subscription(ticks=True, discards=True), limit=1),
        ),
    ),
    Sample("add_markers", lambda c: (c.seed(), add_markers(None, "seen", ["a", "b"], keep=9))),
    Sample("get_markers", lambda c: (c.seed(), get_markers(None, "seen", ["a"]))),
    Sample("reserve_token", lambda c: (c.seed(), reserve_token(None, "api", _HOURLY, max_wait_ms=10**9))),
    Sample("campaign", lambda c: (c.seed(), campaign(None, "boss", "a", ttl_ms=HOUR, state=b"s"))),
    # A time ahead of the server's, as after a failover, keeps the clock out of the members.
    Sample("check_continuity", lambda c: (c.seed(), check_continuity(None, 9 * 10**12))),
    Sample("list_marks", lambda c: (c.seed(), list_marks(None))),
    Sample("get_election", lambda c: (c.seed(), get_election(None, "boss"))),
    Sample("append_audit", lambda c: (c.seed().list_items(b"{emq}:audit", b"a"), append_audit(None, b"b", keep=9))),
    Sample("read_audit", lambda c: (c.seed().list_items(b"{emq}:audit", b"a"), read_audit(None, start=0, count=9))),
    Sample("register_queues", lambda c: (c.seed().member(b"{emq}:queues", b"a", -1), register_queues([c.keys]))),
    Sample(
        "unregister_queue",
        lambda c: (c.seed().member(b"{emq}:queues", c.keys.wire_name.encode(), -1), unregister_queue(c.keys)),
    ),
    Sample("list_queues", lambda c: (c.seed().member(b"{emq}:queues", b"a", -1), list_queues())),
    Sample(
        "report_worker",
        lambda c: (
            c.seed().member(b"{emq}:workers", b"old", -1),
            report_worker(None, "w", b"{}", ttl_ms=HOUR, digest="d", task_list=b"[]"),
        ),
    ),
    Sample(
        "remove_worker",
        lambda c: (
            c.seed().member(b"{emq}:workers", b"w", 1).string(b"{emq}:worker:w", b"{}"),
            remove_worker(None, "w"),
        ),
    ),
    Sample("set_control", lambda c: (c.seed(), set_control(c.keys, "w", "paused", 1))),
    Sample("read_control", lambda c: (c.seed().fields(c.keys.control("w"), stop=b"1"), read_control(c.keys, "w"))),
    Sample("store_stacks", lambda c: (c.seed(), store_stacks(c.keys, "w", b"{}"))),
    Sample("list_workers", lambda c: (c.seed().member(b"{emq}:workers", b"w", 1), list_workers(None))),
    Sample("read_reports", lambda c: (c.seed().string(b"{emq}:worker:w", b"{}"), read_reports([b"{emq}:worker:w"]))),
    Sample(
        "record_series",
        lambda c: (c.seed().fields(c.keys.series(b"h0"), t=b"2 1"), record_series(c.keys, {"t": b"2 1"}, at_ms=0)),
    ),
    Sample(
        "record_usage",
        lambda c: (
            c.seed().fields(c.keys.series(b"lanes:h0"), a=b"1 1 1 1 1"),
            record_usage(c.keys, {"a": b"1 1 1 1"}, since_ms=0, at_ms=0),
        ),
    ),
    Sample(
        "read_series",
        lambda c: (c.seed().fields(c.keys.series(b"h0"), t=b"2 1"), read_series(c.keys, [b"h0"], task=None)),
    ),
    Sample("draft_workflow", lambda c: (c.seed(), draft(c.keys, _CHAIN)[0])),
    Sample(
        "commit_workflow",
        lambda c: (seed_of(c.keys, draft(c.keys, _CHAIN)), workflows.commit_workflow(c.keys, WORKFLOW, b"t")),
    ),
    Sample(
        "start_child",
        lambda c: (
            seed_of(c.keys, draft(c.keys, _CHAIN)).active(J6, 3, expires=1, unspent=1),
            workflows.start_child(c.keys, J6, _THREE, child_step()),
        ),
    ),
    Sample("cancel_workflow", lambda c: (_workflow(c), workflows.cancel_workflow(c.keys, WORKFLOW, "why"))),
    Sample(
        "cancel_workflow again",
        lambda c: (
            _workflow(c, workflows.cancel_workflow(c.keys, WORKFLOW, "why")),
            workflows.cancel_workflow(c.keys, WORKFLOW, "again"),
        ),
    ),
    Sample("retry_workflow", lambda c: (_failed_workflow(c), workflows.retry_workflow(c.keys, WORKFLOW))),
    Sample("delete_workflow", lambda c: (_failed_workflow(c), workflows.delete_workflow(c.keys, WORKFLOW))),
    Sample("sweep_workflows", lambda c: (_overdue_workflow(c), workflows.sweep_workflows(c.keys))),
    Sample("pump", lambda c: (_reporting_workflow(c), workflows.pump(c.keys))),
    Sample("deliver", lambda c: (c.seed(), workflows.deliver(c.keys, QueueKeys("other"), _ENQUEUE_NODE))),
    Sample("get_workflow", lambda c: (_workflow(c), workflows.get_workflow(c.keys, WORKFLOW))),
    Sample(
        "get_workflow_nodes",
        lambda c: (_workflow(c), workflows.get_workflow_nodes(c.keys, WORKFLOW, [0, 2], max_payload_bytes=100)),
    ),
    Sample("list_workflows", lambda c: (_workflow(c), workflows.list_workflows(c.keys, WorkflowState.RUNNING))),
    Sample("relay", lambda c: (c.seed(), _relay(c.keys))),
    Sample(
        "finish_relay",
        lambda c: (
            c.seed().string(c.keys.relay_marker("t"), b""),
            finish_relay(c.keys, ["t"], caller_ms=10**13, ttl_ms=HOUR),
        ),
    ),
    Sample("lease_node", lambda c: (c.seed(), lease_node(b"me", node=None, mark_ms=5, lease_ms=HOUR))),
    Sample("lease_node again", lambda c: (c.seed(), lease_node(b"me", node=0, mark_ms=5, lease_ms=HOUR))),
    Sample("return_node", lambda c: (c.seed(), return_node(b"me", 3, last_ms=5))),
)
