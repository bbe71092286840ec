"""Cases for schedule transitions."""

from echomq.protocol import Duplicate, NewSchedule, ScheduleGone, UniqueKey, UniqueRule
from echomq.protocol.ids import JobId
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
    run_schedule,
)
from echomq.protocol.schedules.records import (
    DueSchedule,
    DueSchedules,
    Occurrence,
    OccurrenceOutcome,
    RepeatsFired,
    ScheduleChange,
    ScheduleCursor,
    ScheduleEarly,
    ScheduleFired,
    ScheduleMoved,
    SchedulePage,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
    StoredSchedule,
)
from echomq.protocol.timing.misfire import FiringPlan, MisfirePolicy
from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy, Every
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(
        register_schedule(KEYS, NewSchedule(name="n", trigger=Every.from_ms(9), payload=b"p")),
        "schedules:n schedules wake",
        (b"n", 9, b"", b"", b"", b"", b"", b"p", b"", b"", b"", b"once", 60_000, 100, b"allow", b"", b"", b"", b""),
        ([b"created", b"12"], ScheduleRegistered("n", ScheduleChange.CREATED, 12)),
        ([b"kept", b""], ScheduleRegistered("n", ScheduleChange.KEPT, None)),
        ([b"updated", b"12"], ScheduleRegistered("n", ScheduleChange.UPDATED, 12)),
        ([b"retimed", b"12"], ScheduleRegistered("n", ScheduleChange.RETIMED, 12)),
        ([b"now", b"11"], StaleReferenceTime("n", 11)),
    ),
    call_case(
        register_schedule(
            KEYS,
            NewSchedule(
                name="n",
                trigger=Cron("0 0 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH),
                payload=b"p",
                lane="red",
                max_attempts=4,
                priority=-7,
                misfire=MisfirePolicy.all(max_catch_up=7),
                overlaps=False,
                source="myapp.tasks",
                unique=UniqueKey("k", UniqueRule.STARTED, 5),
            ),
            after_ms=0,
        ),
        "schedules:n schedules wake",
        (
            *(b"n", b"", b"", b"0 0 * * *", b"Europe/Berlin", b"skip", b"both"),
            *(b"p", b"red", 4, b"-7", b"all", 60_000, 7, b"skip", b"myapp.tasks", b"k started 5", 0, 23 * 3_600_000),
        ),
    ),
    call_case(
        register_schedule(
            KEYS,
            NewSchedule(name="n", trigger=Every.from_ms(9, 2), payload=b"p", misfire=MisfirePolicy.skip(grace=0.005)),
        ),
        "schedules:n schedules wake",
        (b"n", 9, 2, b"", b"", b"", b"", b"p", b"", b"", b"", b"skip", 5, 100, b"allow", b"", b"", b"", b""),
    ),
    call_case(confirm_schedules(KEYS, {"n": "v1"}), "schedules", (b"n", b"v1"), ([b"n"], ["n"]), ([], [])),
    call_case(hand_over_schedule(KEYS, "n", epoch=7), "schedules:n schedules handover:n", (b"n", 7), (b"5|", b"5|")),
    call_case(
        remove_schedule(KEYS, "n"),
        "schedules:n schedules",
        (b"n",),
        ([b"removed"], ScheduleRemoved("n")),
        ([b"gone"], ScheduleGone("n")),
    ),
    call_case(
        pause_schedule(KEYS, "n"),
        "schedules:n schedules",
        (b"n",),
        ([b"paused"], SchedulePaused("n")),
        ([b"gone"], ScheduleGone("n")),
    ),
    call_case(
        resume_schedule(KEYS, "n"),
        "schedules:n schedules wake",
        (b"n", b"", b""),
        ([b"resumed", b"12"], ScheduleResumed("n", 12)),
        ([b"now", b"11"], StaleReferenceTime("n", 11)),
        ([b"gone"], ScheduleGone("n")),
    ),
    call_case(resume_schedule(KEYS, "n", trigger=Every.from_ms(9, 2)), "schedules:n schedules wake", (b"n", b"", b"")),
    call_case(
        resume_schedule(KEYS, "n", trigger=Cron("@hourly"), after_ms=3_600_000),
        "schedules:n schedules wake",
        (b"n", 3_600_000, 7_200_000),
    ),
    call_case(
        run_schedule(KEYS, "n", JOB),
        "schedules:n $ pending .",
        (b"n", JOB),
        ([b"enqueued", b"12"], Occurrence(JOB, 12)),
        ([b"duplicate"], Duplicate(JOB)),
        ([b"gone"], ScheduleGone("n")),
    ),
    call_case(run_schedule(KEYS, "n", JOB, tick_ms=12), "schedules:n $ pending .", (b"n", JOB, 12)),
    call_case(
        due_schedules(KEYS, limit=7),
        "schedules repeat",
        (7,),
        ([b"due", b"11", b"", [], [], 3], DueSchedules(11, (), None, repeats=3)),
        (
            [
                b"due",
                b"11",
                b"12",
                [
                    [b"n", b"10", b"9", b"2", b"", b"", b"", b"", b"all", b"5", b"7"],
                    [b"m", b"11", b"", b"", b"0 0 * * *", b"UTC", b"cron", b"first", b"once", b"5", b"7"],
                ],
                [b"\xff"],
                0,
            ],
            DueSchedules(
                11,
                (
                    DueSchedule("n", 10, Every.from_ms(9, 2), MisfirePolicy(MisfirePolicy.all().mode, 5, 7)),
                    DueSchedule(
                        "m",
                        11,
                        Cron("@daily", dst_fold=DstFoldPolicy.FIRST),
                        MisfirePolicy(MisfirePolicy.once().mode, 5, 7),
                    ),
                ),
                12,
                ("\ufffd",),
            ),
        ),
    ),
    call_case(due_schedules(KEYS, limit=7, after=ScheduleCursor(b"9", b"n")), "schedules repeat", (7, b"9", b"n")),
    call_case(
        fire_schedule(KEYS, "n", due_ms=10, jobs=[JOB, OTHER_JOB]),
        "schedules:n schedules pending .",
        (b"n", 10, b"", b"", JOB, b"", OTHER_JOB, b""),
        (
            [b"fired", b"12", b"3", [[JOB, b"10", b"enqueued"], [OTHER_JOB, b"11", b"overlap"]]],
            ScheduleFired("n", (Occurrence(JOB, 10), Occurrence(OTHER_JOB, 11, OccurrenceOutcome.OVERLAP)), 3, 12),
        ),
        (
            [b"fired", b"12", b"0", [[JOB, b"10", b"enqueued"], [OTHER_JOB, b"11", b"duplicate"]]],
            ScheduleFired(
                "n",
                (Occurrence(JOB, 10), Occurrence(OTHER_JOB, 11, OccurrenceOutcome.DUPLICATE)),
                0,
                12,
            ),
        ),
        ([b"fired", b"12", b"3", []], ScheduleFired("n", (), 3, 12)),
        ([b"moved"], ScheduleMoved("n")),
        ([b"early", b"9"], ScheduleEarly("n", 9)),
        ([b"gone"], ScheduleGone("n")),
    ),
    call_case(
        fire_schedule(KEYS, "n", due_ms=10, jobs=[JOB], plan=FiringPlan((10,), 3, 12)),
        "schedules:n schedules pending .",
        (b"n", 10, 12, 3, JOB, 10),
    ),
    call_case(
        list_schedules(KEYS),
        "schedules",
        (100, b"", b""),
        ([b"schedules", b"11", 0, []], SchedulePage((), 11, None)),
        (
            [
                b"schedules",
                b"11",
                1,
                [
                    [
                        b"n",
                        b"12",
                        [
                            *(b"every_ms", b"9", b"phase_ms", b"2", b"template", b"p", b"group", b"red", b"missed"),
                            *(b"skip", b"grace_ms", b"5", b"most", b"7", b"overlap", b"skip", b"fires", b"3"),
                            *(b"dropped", b"x", b"last_id", b"bogus", b"last_tick", b"12", b"last_at", b"13"),
                        ],
                    ],
                ],
            ],
            SchedulePage(
                (
                    StoredSchedule(
                        name="n",
                        next_at_ms=12,
                        trigger=Every.from_ms(9, 2),
                        payload=b"p",
                        lane="red",
                        misfire=MisfirePolicy(MisfirePolicy.skip().mode, 5, 7),
                        overlaps=False,
                        fires=3,
                        last_job_id=JobId.from_server(b"bogus"),
                        last_tick_ms=12,
                        last_at_ms=13,
                    ),
                ),
                11,
                ScheduleCursor(b"12", b"n"),
            ),
        ),
    ),
    call_case(list_schedules(KEYS, limit=7, after=ScheduleCursor(b"inf", b"n")), "schedules", (7, b"inf", b"n")),
    call_case(
        get_schedule(KEYS, "n"),
        "schedules",
        (1, b"", b"", b"n"),
        ([b"schedules", b"11", 0, []], ScheduleGone("n")),
        (
            [b"schedules", b"11", 0, [[b"n", b"inf", []]]],
            StoredSchedule(
                name="n", next_at_ms=None, trigger=None, payload=None, error="the record is missing or not a hash"
            ),
        ),
    ),
    call_case(
        fire_repeats(KEYS, [JOB, OTHER_JOB]),
        "repeat pending .",
        (JOB, OTHER_JOB),
        ([b"fired", 0, [], []], RepeatsFired((), more=False)),
        ([b"fired", 1, [[b"\xff", JOB]], [b"m"]], RepeatsFired(((b"\xff", JOB),), True, (b"m",))),
    ),
)
