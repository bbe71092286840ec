"""Every pair of a phase and an event, and the properties that hold for every sequence of events."""

import itertools
from collections.abc import Iterator

import pytest

from echomq.engine.worker.attempt.state import AttemptState, Effect, Event, Phase, StopReason

EFFECTS = {
    "d": Effect.DEQUEUE,
    "i": Effect.INTERRUPT,
    "t": Effect.START_CANCEL_TIMER,
    "k": Effect.FORCE_CANCEL,
    "K": Effect.FORCE_TIMEOUT,
    "c": Effect.CLEAN_UP,
    "a": Effect.ACKNOWLEDGE,
    "f": Effect.FREE_SLOT,
}

# The next phase and the effects, in order. A dot means that the event is ignored.
TABLE = """
               WAITING      STARTING      RUNNING      STOPPING     STUCK        ABANDONED   FINISHED
ASSIGN_SLOT    STARTING     .             .            .            .            .           .
START          .            RUNNING       .            .            .            .           .
EXIT           FINISHED:dca FINISHED:caf  FINISHED:caf FINISHED:caf FINISHED:caf FINISHED:cf .
TIME_OUT       FINISHED:dca FINISHED:icaf STOPPING:i   .            .            .           .
RELEASE        FINISHED:dca FINISHED:icaf STOPPING:i   STOPPING:i   .            .           .
CANCEL         FINISHED:dca FINISHED:icaf STOPPING:it  STOPPING:t   STUCK        .           .
LOSE_LEASE     FINISHED:dca FINISHED:icaf ABANDONED:ia ABANDONED:ia ABANDONED:ia .           .
CANCEL_TIMEOUT .            .             .            STUCK:k      .            .           .
HARD_TIMEOUT   .            .             .            STUCK:K      STUCK:K      ABANDONED:K .
ABANDON        .            .             ABANDONED    ABANDONED    ABANDONED    .           .
"""
HEADER, *ROWS = (line.split() for line in TABLE.strip().splitlines())
EXPECTED = {(Phase[phase], Event[row[0]]): cell for row in ROWS for phase, cell in zip(HEADER, row[1:], strict=True)}

TO_RUNNING = (Event.ASSIGN_SLOT, Event.START)
STOPS = (Event.TIME_OUT, Event.RELEASE, Event.CANCEL, Event.LOSE_LEASE)

Step = tuple[Event, tuple[Effect, ...]]


def replay(*events: Event) -> AttemptState:
    state = AttemptState()
    for event in events:
        state.apply(event, f"because of {event}")
    return state


def histories(steps: tuple[Step, ...] = ()) -> Iterator[tuple[tuple[Step, ...], AttemptState]]:
    """Yield every sequence of events that are not ignored, with the state after it. No event occurs three times."""
    events = [event for event, _ in steps]
    yield steps, replay(*events)
    for event in Event:
        state = replay(*events)
        if events.count(event) < 2 and EXPECTED[state.phase, event] != ".":
            yield from histories((*steps, (event, state.apply(event))))


@pytest.mark.parametrize("phase", Phase)
def test_every_event(phase: Phase) -> None:
    for event in Event:
        state = AttemptState()
        state.phase = phase
        name, _, letters = EXPECTED[phase, event].partition(":")
        effects = state.apply(event, "why")
        assert (state.phase, effects) == (Phase.__members__.get(name, phase), tuple(map(EFFECTS.get, letters))), event
        assert state.stop_reason == (StopReason(event, "why") if event in STOPS and name != "." else None), event


@pytest.mark.slow
def test_every_sequence_of_events_is_safe() -> None:
    reached = set()
    for steps, state in histories():
        reached.add(state.phase)
        events = [event for event, _ in steps]
        effects = [effect for _, effects in steps for effect in effects]
        is_finished = state.phase is Phase.FINISHED
        assert effects.count(Effect.ACKNOWLEDGE) == (state.is_resolved and Event.ABANDON not in events)
        assert effects.count(Effect.CLEAN_UP) == is_finished
        assert effects.count(Effect.FREE_SLOT) + effects.count(Effect.DEQUEUE) == is_finished
        assert state.has_started == (Event.START in events)
        if state.has_started:
            assert not set(events[: events.index(Event.START)]) & set(STOPS), "a stopped job was started"
            early = [event for event, effects in steps if Effect.ACKNOWLEDGE in effects and event is not Event.EXIT]
            assert early in ([], [Event.LOSE_LEASE]), "a job was acknowledged while its handler was running"
    assert reached == set(Phase)


@pytest.mark.parametrize(("lower", "higher"), list(itertools.combinations(STOPS, 2)))
def test_stop_reason_does_not_depend_on_the_order_of_arrival(lower: Event, higher: Event) -> None:
    expected = StopReason(higher, f"because of {higher}")
    assert replay(*TO_RUNNING, lower, higher).stop_reason == replay(*TO_RUNNING, higher, lower).stop_reason == expected


def test_shutdown_does_not_interrupt_the_cleanup_of_a_cancelled_job() -> None:
    assert replay(*TO_RUNNING, Event.CANCEL).apply(Event.RELEASE) == ()
    assert replay(*TO_RUNNING, Event.TIME_OUT).apply(Event.RELEASE) == (Effect.INTERRUPT,)
