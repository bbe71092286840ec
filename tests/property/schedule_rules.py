"""What a program does with schedules: declares, fires, pauses and removes them, while everything else happens too.

Instants are each body's own, so a call that names one is made for each body. The ticks of a cron text are whole hours
from its next run: a script knows no better.
"""

from collections.abc import Callable

import hypothesis.strategies as st
from hypothesis.stateful import rule

from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.records import NewSchedule, ScheduleFired
from echomq.protocol.timing import Cron, Every, FiringPlan, MisfirePolicy
from echomq.protocol.transitions.firing import due_schedules, fire_repeats, fire_schedule, run_schedule
from echomq.protocol.transitions.schedules import REGISTER_SCHEDULE as REGISTER
from echomq.protocol.transitions.schedules import (
    get_schedule,
    list_schedules,
    pause_schedule,
    register_schedule,
    remove_schedule,
    resume_schedule,
)
from tests.property.invariants import View
from tests.property.lane_rules import LaneRules
from tests.property.machine import GROUPS, POOL, answer_of
from tests.support.body import Body
from tests.support.state import HOUR, NEVER, Entry, State

__all__ = ["ScheduleRules"]

NAMES = ["s1", "s2"]
names = st.sampled_from(NAMES)
hands = st.lists(st.sampled_from(POOL), min_size=0, max_size=4)
policies = st.sampled_from(
    [
        MisfirePolicy.once(),
        MisfirePolicy.all(max_catch_up=2),
        MisfirePolicy.all(),
        MisfirePolicy.skip(grace_ms=HOUR // 2),
    ]
)
hourly = Cron("0 * * * *")


class ScheduleRules(LaneRules):
    """The rules about schedules; `LockStep` has the others."""

    def each(self, call_for: Callable[[Body], Call[object]]) -> object:
        """A step whose call names instants: in the words of each body's own clock."""
        before = View(self.keys, self.state)
        calls = [call_for(body) for body in self.bodies]
        answers = [answer_of(body, call) for body, call in zip(self.bodies, calls, strict=True)]
        self.look(calls[0].description, answers)
        self.check(calls[0].description, before, set())
        return answers[0]

    @rule(
        name=names,
        period=st.integers(1, 3),
        phase=st.sampled_from([None, None, 0, 1, 2]),
        missed=policies,
        lane=st.sampled_from([None, *GROUPS]),
        overlaps=st.booleans(),
    )
    def register(
        self, name: str, period: int, phase: int | None, missed: MisfirePolicy, lane: str | None, overlaps: bool
    ) -> None:
        def call_for(body: Body) -> Call[object]:
            timing = Every(period * HOUR, None if phase is None else body.at_ms(self.now + phase))
            new = NewSchedule(name=name, trigger=timing, payload=b"t", lane=lane, misfire=missed, overlaps=overlaps,
                              source=None if phase is None else f"code{phase}")  # fmt: skip
            return register_schedule(self.keys, new)

        self.each(call_for)

    @rule(name=names, after=st.integers(-1, 1), span=st.integers(1, 3))
    def register_a_text(self, name: str, after: int, span: int) -> None:
        def call_for(body: Body) -> Call[object]:
            call = register_schedule(self.keys, NewSchedule(name=name, trigger=hourly, payload=b"c"))
            assert REGISTER.args[-2:] == ("after_ms", "next_ms")
            at = self.now + after
            return Call(call.transition, call.keys, [*call.args[:-2], body.at_ms(at), body.at_ms(at + span)],
                        call.decode, call.subject)  # fmt: skip

        self.each(call_for)

    @rule(
        verb=st.sampled_from(["pause", "resume", "resume", "remove", "run", "list"]),
        name=names,
        pick=st.integers(0, 13),
    )
    def tend(self, verb: str, name: str, pick: int) -> None:
        match verb:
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

        is_text = b"cron" in View(self.keys, self.state).fields(self.keys.schedule_record(name))
        self.each(call_for if is_text else lambda _: resume_schedule(self.keys, name))

    @rule(span=st.integers(0, 3), limit=st.sampled_from([1, 100]), ids=hands, dropped=st.integers(0, 2))
    def fire(self, span: int, limit: int, ids: list[JobId], dropped: int) -> None:
        """Time passes, and what is due is fired, by whoever saw it: some are called twice."""
        self.time_passes(span)
        before = View(self.keys, self.state)
        seen = [body.run_exact(due_schedules(self.keys, limit=limit)) for body in self.bodies]
        told = [answer_of(body, due_schedules(self.keys, limit=limit)) for body in self.bodies]
        self.look("due_schedules", told)
        self.check("due_schedules", before, set())
        for place, one in enumerate(seen[0].schedules):
            due = self.members_of(self.keys.schedules)[one.name.encode()]
            made = None if isinstance(one.trigger, Every) else self.plan(due, len(ids), dropped)

            def call_for(body: Body, place: int = place, made: FiringPlan | None = made) -> Call[object]:
                mine = seen[self.bodies.index(body)].schedules[place]
                jobs = ids if made is None else ids[: len(made.ticks)]
                start = mine.due_at_ms
                plan = None if made is None else FiringPlan(
                    tuple(start + tick * HOUR for tick in made.ticks), made.dropped, start + made.next_ms * HOUR
                )  # fmt: skip
                return fire_schedule(self.keys, mine.name, due_ms=start, jobs=jobs, plan=plan)

            self.check_fired(one.trigger, due, self.each(call_for), len(ids))
            self.each(call_for)

    def plan(self, due: int, count: int, dropped: int) -> FiringPlan:
        """Return a plan for a cron text in hours from its next run: the last hours, as many as there are ids."""
        late = self.now - due
        ticks = range(max(late + 1 - count, 0), late + 1)
        return FiringPlan(tuple(ticks), dropped, late + 1)

    def check_fired(self, timing: Every | Cron, due: int, answer: object, ids: int) -> None:
        if not isinstance(answer, ScheduleFired):
            return
        ticks = [one.tick_ms for one in answer.occurrences]
        assert ticks == sorted(set(ticks))
        assert all(due <= tick <= self.now for tick in ticks)
        assert answer.next_at_ms > (ticks[-1] if ticks else due) or not ids
        if isinstance(timing, Every):
            period = timing.period_ms // HOUR
            assert all((instant - due) % period == 0 for instant in [*ticks, answer.next_at_ms]), "the phase is lost"
            assert answer.next_at_ms > self.now or len(ticks) == ids, "ticks were left though there were ids"

    def members_of(self, key: bytes) -> dict[bytes, int]:
        return View(self.keys, self.state).members(key)

    # --- other programs ---------------------------------------------------------------------------------------------

    @rule(due=st.integers(-2, 1), every=st.sampled_from([b"3600000", b"7200000", b"often"]), ids=hands)
    def another_speakers_pump(self, due: int, every: bytes, ids: list[JobId]) -> None:
        """Another speaker registers a repeatable, and one of ours fires what is due."""
        state: State = dict(self.state)
        state[self.keys.repeatable(b"r")] = Entry("hash", {b"every_ms": every, b"template": b"r"})
        state[self.keys.repeat] = Entry("zset", {b"r": self.now + due, b"gone": self.now - 1})
        self.change(state)
        if ids:
            self.step(fire_repeats(self.keys, ids))
        assert NEVER not in self.members_of(self.keys.repeat).values()

    @rule(name=names, what=st.sampled_from(["record", "place", "garble"]))
    def harm_a_schedule(self, name: str, what: str) -> None:
        """Another program deletes the record or the place of a schedule, or writes nonsense into it."""
        state: State = dict(self.state)
        record = self.keys.schedule_record(name)
        if record not in state:
            return
        match what:
            case "record":
                del state[record]
            case "place":
                left = {m: s for m, s in self.members_of(self.keys.schedules).items() if m != name.encode()}
                state.pop(self.keys.schedules, None)
                if left:
                    state[self.keys.schedules] = Entry("zset", left)
            case _:
                fields = {**View(self.keys, state).fields(record), b"most": b"many"}
                state[record] = Entry("hash", fields)
        self.change(state)
