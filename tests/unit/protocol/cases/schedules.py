"""The rows of schedules."""

from echomq.protocol.ids import JobId
from echomq.protocol.records import (
    DueSchedule,
    DueSchedules,
    Duplicate,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    RepeatsFired,
    ScheduleChange,
    ScheduleCursor,
    ScheduleEarly,
    ScheduleFired,
    ScheduleGone,
    ScheduleMoved,
    SchedulePage,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
    StoredSchedule,
)
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, FiringPlan, MisfirePolicy
from echomq.protocol.transitions.firing import due_schedules, fire_repeats, fire_schedule, run_schedule
from echomq.protocol.transitions.schedules import (
    get_schedule,
    list_schedules,
    pause_schedule,
    register_schedule,
    remove_schedule,
    resume_schedule,
)
from tests.unit.protocol.cases.base import KEYS, J, K, Row, row

__all__ = ["ROWS"]

ROWS: tuple[Row, ...] = (
    row(
        register_schedule(KEYS, NewSchedule(name="n", trigger=Every(9), payload=b"p")),
        "schedules:n schedules wake",
        (b"n", 9, b"", b"", b"", b"", b"", b"p", b"", b"", b"once", 60_000, 100, b"allow", b"", b"", b""),
        ([b"created", b"12"], ScheduleRegistered("n", ScheduleChange.CREATED, 12)),
        ([b"kept", b""], ScheduleRegistered("n", ScheduleChange.KEPT, None)),
        ([b"updated", b"12"], ScheduleRegistered("n", ScheduleChange.UPDATED, 12)),
        ([b"retimed", b"12"], ScheduleRegistered("n", ScheduleChange.RETIMED, 12)),
        ([b"now", b"11"], StaleReferenceTime("n", 11)),
    ),
    row(
        register_schedule(
            KEYS,
            NewSchedule(
                name="n",
                trigger=Cron("0 0 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH),
                payload=b"p",
                lane="red",
                max_attempts=4,
                misfire=MisfirePolicy.all(max_catch_up=7),
                overlaps=False,
                source="myapp.tasks",
            ),
            after_ms=0,
        ),
        "schedules:n schedules wake",
        (
            *(b"n", b"", b"", b"0 0 * * *", b"Europe/Berlin", b"skip", b"both"),
            *(b"p", b"red", 4, b"all", 60_000, 7, b"skip", b"myapp.tasks", 0, 23 * 3_600_000),
        ),
    ),
    row(
        register_schedule(
            KEYS, NewSchedule(name="n", trigger=Every(9, 2), payload=b"p", misfire=MisfirePolicy.skip(grace_ms=5))
        ),
        "schedules:n schedules wake",
        (b"n", 9, 2, b"", b"", b"", b"", b"p", b"", b"", b"skip", 5, 100, b"allow", b"", b"", b""),
    ),
    row(
        remove_schedule(KEYS, "n"),
        "schedules:n schedules",
        (b"n",),
        ([b"removed"], ScheduleRemoved("n")),
        ([b"gone"], ScheduleGone("n")),
    ),
    row(
        pause_schedule(KEYS, "n"),
        "schedules:n schedules",
        (b"n",),
        ([b"paused"], SchedulePaused("n")),
        ([b"gone"], ScheduleGone("n")),
    ),
    row(
        resume_schedule(KEYS, "n"),
        "schedules:n schedules wake",
        (b"n", b"", b""),
        ([b"resumed", b"12"], ScheduleResumed("n", 12)),
        ([b"now", b"11"], StaleReferenceTime("n", 11)),
        ([b"gone"], ScheduleGone("n")),
    ),
    row(resume_schedule(KEYS, "n", trigger=Every(9, 2)), "schedules:n schedules wake", (b"n", b"", b"")),
    row(
        resume_schedule(KEYS, "n", trigger=Cron("@hourly"), after_ms=3_600_000),
        "schedules:n schedules wake",
        (b"n", 3_600_000, 7_200_000),
    ),
    row(
        run_schedule(KEYS, "n", J),
        "schedules:n $ pending .",
        (b"n", J),
        ([b"enqueued", b"12"], Occurrence(J, 12)),
        ([b"duplicate"], Duplicate(J)),
        ([b"gone"], ScheduleGone("n")),
    ),
    row(run_schedule(KEYS, "n", J, tick_ms=12), "schedules:n $ pending .", (b"n", J, 12)),
    row(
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
                    DueSchedule("n", 10, Every(9, 2), MisfirePolicy(MisfirePolicy.all().mode, 5, 7)),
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
    row(due_schedules(KEYS, limit=7, after=ScheduleCursor(b"9", b"n")), "schedules repeat", (7, b"9", b"n")),
    row(
        fire_schedule(KEYS, "n", due_ms=10, jobs=[J, K]),
        "schedules:n schedules pending .",
        (b"n", 10, b"", b"", J, b"", K, b""),
        (
            [b"fired", b"12", b"3", [[J, b"10", b"enqueued"], [K, b"11", b"overlap"]]],
            ScheduleFired("n", (Occurrence(J, 10), Occurrence(K, 11, OccurrenceOutcome.OVERLAP)), 3, 12),
        ),
        (
            [b"fired", b"12", b"0", [[J, b"10", b"dead"], [K, b"11", b"duplicate"]]],
            ScheduleFired(
                "n", (Occurrence(J, 10, OccurrenceOutcome.DEAD), Occurrence(K, 11, OccurrenceOutcome.DUPLICATE)), 0, 12
            ),
        ),
        ([b"fired", b"12", b"3", []], ScheduleFired("n", (), 3, 12)),
        ([b"moved"], ScheduleMoved("n")),
        ([b"early", b"9"], ScheduleEarly("n", 9)),
        ([b"gone"], ScheduleGone("n")),
    ),
    row(
        fire_schedule(KEYS, "n", due_ms=10, jobs=[J], plan=FiringPlan((10,), 3, 12)),
        "schedules:n schedules pending .",
        (b"n", 10, 12, 3, J, 10),
    ),
    row(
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
                            *(b"dropped", b"x", b"last_id", b"odd", b"last_tick", b"12", b"last_at", b"13"),
                        ],
                    ],
                ],
            ],
            SchedulePage(
                (
                    StoredSchedule(
                        name="n",
                        next_at_ms=12,
                        trigger=Every(9, 2),
                        payload=b"p",
                        lane="red",
                        misfire=MisfirePolicy(MisfirePolicy.skip().mode, 5, 7),
                        overlaps=False,
                        fires=3,
                        last_job_id=JobId.from_server(b"odd"),
                        last_tick_ms=12,
                        last_at_ms=13,
                    ),
                ),
                11,
                ScheduleCursor(b"12", b"n"),
            ),
        ),
    ),
    row(list_schedules(KEYS, limit=7, after=ScheduleCursor(b"inf", b"n")), "schedules", (7, b"inf", b"n")),
    row(
        get_schedule(KEYS, "n"),
        "schedules",
        (1, b"", b"", b"n"),
        ([b"schedules", b"11", 0, []], ScheduleGone("n")),
        (
            [b"schedules", b"11", 0, [[b"n", b"inf", []]]],
            StoredSchedule(
                name="n", next_at_ms=None, trigger=None, payload=None, error="its record is no hash, or gone"
            ),
        ),
    ),
    row(
        fire_repeats(KEYS, [J, K]),
        "repeat pending .",
        (J, K),
        ([b"fired", 0, [], []], RepeatsFired((), more=False)),
        ([b"fired", 1, [[b"\xff", J]], [b"m"]], RepeatsFired(((b"\xff", J),), True, (b"m",))),
    ),
)
