"""State machine rules for schedules.

Each implementation has its own clock, so calls that contain timestamps are built per implementation. Cron ticks are
faked as whole hours, which works because the server never evaluates the expression.
"""

from collections.abc import Callable

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol import NewSchedule
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.schedules.calls import REGISTER_SCHEDULE as REGISTER
from echomq.protocol.schedules.calls import (
    due_schedules,
    fire_repeats,
    fire_schedule,
    get_schedule,
    list_schedules,
    pause_schedule,
    register_schedule,
    remove_schedule,
    resume_schedule,
    run_schedule,
)
from echomq.protocol.schedules.records import ScheduleFired
from echomq.protocol.timing.misfire import FiringPlan, MisfirePolicy
from echomq.protocol.timing.triggers import Cron, Every
from tests.property.invariants import QueueView
from tests.property.lane_rules import LaneRules
from tests.property.machine import GROUPS, POOL, run_or_reject
from tests.support.body import Body
from tests.support.state import HOUR, NEVER, Entry, State

__all__ = ["ScheduleRules"]

NAMES = ["s1", "s2"]
names = st.sampled_from(NAMES)
id_lists = st.lists(st.sampled_from(POOL), min_size=0, max_size=4)
policies = st.sampled_from(
    [
        MisfirePolicy.once(),
        MisfirePolicy.all(max_catch_up=2),
        MisfirePolicy.all(),
        MisfirePolicy.skip(grace=1800),
    ]
)
hourly = Cron("0 * * * *")


class ScheduleRules(LaneRules):
    """Rules that register, fire, pause and corrupt schedules."""

    def step_per_body(self, call_for: Callable[[Body], Call[object]]) -> object:
        """Run a step whose call is built separately for each implementation."""
        before = QueueView(self.keys, self.state)
        calls = [call_for(body) for body in self.bodies]
        verdicts = [run_or_reject(body, call) for body, call in zip(self.bodies, calls, strict=True)]
        self.compare(calls[0].description, verdicts)
        self.check(calls[0].description, before, set())
        return verdicts[0]

    @rule(
        name=names,
        period=st.integers(1, 3),
        phase=st.sampled_from([None, None, 0, 1, 2]),
        misfire=policies,
        lane=st.sampled_from([None, *GROUPS]),
        overlaps=st.booleans(),
    )
    def register(
        self, name: str, period: int, phase: int | None, misfire: MisfirePolicy, lane: str | None, overlaps: bool
    ) -> None:
        def call_for(body: Body) -> Call[object]:
            trigger = Every.from_ms(period * HOUR, None if phase is None else body.at_ms(self.now + phase))
            new = NewSchedule(
                name=name,
                trigger=trigger,
                payload=b"t",
                lane=lane,
                priority=period - 1,
                misfire=misfire,
                overlaps=overlaps,
                source=None if phase is None else f"code{phase}",
            )
            return register_schedule(self.keys, new)

        self.step_per_body(call_for)

    @rule(name=names, after=st.integers(-1, 1), span=st.integers(1, 3))
    def register_cron(self, name: str, after: int, span: int) -> None:
        def call_for(body: Body) -> Call[object]:
            call = register_schedule(self.keys, NewSchedule(name=name, trigger=hourly, payload=b"c"))
            assert REGISTER.args[: len(call.args)][-2:] == ("after_ms", "next_ms")
            at = self.now + after
            return Call(
                call.transition,
                call.keys,
                [*call.args[:-2], body.at_ms(at), body.at_ms(at + span)],
                call.decode,
                call.subject,
            )

        self.step_per_body(call_for)

    @rule(
        operation=st.sampled_from(["pause", "resume", "resume", "remove", "run", "list"]),
        name=names,
        pick=st.integers(0, 13),
    )
    def manage_schedule(self, operation: str, name: str, pick: int) -> None:
        match operation:
            case "pause":
                self.step(pause_schedule(self.keys, name))
            case "resume":
                self.resume(name)
            case "remove":
                self.step(remove_schedule(self.keys, name))
            case "run":
                self.step(run_schedule(self.keys, name, POOL[pick]))
            case _:
                self.step(list_schedules(self.keys))
                self.step(get_schedule(self.keys, name))

    def resume(self, name: str) -> None:
        def call_for(body: Body) -> Call[object]:
            call = resume_schedule(self.keys, name)
            args = [call.args[0], body.at_ms(self.now - 1), body.at_ms(self.now + 2)]
            return Call(call.transition, call.keys, args, call.decode, call.subject)

        is_cron = b"cron" in QueueView(self.keys, self.state).fields(self.keys.schedule_record(name))
        self.step_per_body(call_for if is_cron else lambda _: resume_schedule(self.keys, name))

    @rule(span=st.integers(0, 3), limit=st.sampled_from([1, 100]), ids=id_lists, dropped=st.integers(0, 2))
    def fire(self, span: int, limit: int, ids: list[JobId], dropped: int) -> None:
        """Advance time and fire each due schedule twice, as competing workers would."""
        self.advance_time(span)
        before = QueueView(self.keys, self.state)
        seen = [body.run_exact(due_schedules(self.keys, limit=limit)) for body in self.bodies]
        verdicts = [run_or_reject(body, due_schedules(self.keys, limit=limit)) for body in self.bodies]
        self.compare("due_schedules", verdicts)
        self.check("due_schedules", before, set())
        for index, item in enumerate(seen[0].schedules):
            due = self.members_of(self.keys.schedules)[item.name.encode()]
            cron_plan = None if isinstance(item.trigger, Every) else self.plan(due, len(ids), dropped)

            def call_for(body: Body, index: int = index, cron_plan: FiringPlan | None = cron_plan) -> Call[object]:
                schedule = seen[self.bodies.index(body)].schedules[index]
                jobs = ids if cron_plan is None else ids[: len(cron_plan.ticks)]
                start = schedule.due_at_ms
                plan = (
                    None
                    if cron_plan is None
                    else FiringPlan(
                        tuple(start + tick * HOUR for tick in cron_plan.ticks),
                        cron_plan.dropped,
                        start + cron_plan.next_ms * HOUR,
                    )
                )
                return fire_schedule(self.keys, schedule.name, due_ms=start, jobs=jobs, plan=plan)

            self.check_fired(item.trigger, due, self.step_per_body(call_for), len(ids))
            self.step_per_body(call_for)

    def plan(self, due: int, count: int, dropped: int) -> FiringPlan:
        """Return a cron plan, in hours after the due time, with the most recent `count` ticks."""
        late = self.now - due
        ticks = range(max(late + 1 - count, 0), late + 1)
        return FiringPlan(tuple(ticks), dropped, late + 1)

    def check_fired(self, trigger: Every | Cron, due: int, verdict: object, ids: int) -> None:
        if not isinstance(verdict, ScheduleFired):
            return
        ticks = [item.tick_ms for item in verdict.occurrences]
        assert ticks == sorted(set(ticks))
        assert all(due <= tick <= self.now for tick in ticks)
        assert verdict.next_at_ms > (ticks[-1] if ticks else due) or not ids
        if isinstance(trigger, Every):
            period = trigger.period_ms // HOUR
            assert all((hour - due) % period == 0 for hour in [*ticks, verdict.next_at_ms]), "the phase is lost"
            assert verdict.next_at_ms > self.now or len(ticks) == ids, "due ticks were not fired despite unused ids"

    def members_of(self, key: bytes) -> dict[bytes, int]:
        return QueueView(self.keys, self.state).members(key)

    # --- external changes ---------------------------------------------------------------------------------------------

    @rule(due=st.integers(-2, 1), every=st.sampled_from([b"3600000", b"7200000", b"often"]), ids=id_lists)
    def fire_foreign_repeatable(self, due: int, every: bytes, ids: list[JobId]) -> None:
        """Register a repeatable job as a base protocol client would, then fire it."""
        state: State = dict(self.state)
        state[self.keys.repeatable(b"r")] = Entry("hash", {b"every_ms": every, b"template": b"r"})
        state[self.keys.repeat] = Entry("zset", {b"r": self.now + due, b"gone": self.now - 1})
        self.apply_external_change(state)
        if ids:
            self.step(fire_repeats(self.keys, ids))
        assert NEVER not in self.members_of(self.keys.repeat).values()

    @rule(name=names, part=st.sampled_from(["record", "index", "garble"]))
    def corrupt_schedule(self, name: str, part: str) -> None:
        """Delete a schedule's record or index entry, or corrupt one of its fields."""
        state: State = dict(self.state)
        record = self.keys.schedule_record(name)
        if record not in state:
            return
        match part:
            case "record":
                del state[record]
            case "index":
                left = {m: s for m, s in self.members_of(self.keys.schedules).items() if m != name.encode()}
                state.pop(self.keys.schedules, None)
                if left:
                    state[self.keys.schedules] = Entry("zset", left)
            case _:
                fields = {**QueueView(self.keys, state).fields(record), b"most": b"many"}
                state[record] = Entry("hash", fields)
        self.apply_external_change(state)
