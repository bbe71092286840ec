"""Decide which due schedules one call fires."""

from collections.abc import Sequence

from echomq.protocol.schedules.records import DueSchedule, ScheduleCursor
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.timing import FiringPlan


def skip_cursor(due: Sequence[DueSchedule], selected: Sequence[DueSchedule], *, fired: int) -> ScheduleCursor | None:
    """Return a cursor that skips rejected schedules, but not selected ones that have yet to fire."""
    names = {schedule.name for schedule in selected}
    until = due.index(selected[fired]) if fired < len(selected) else len(due)
    rejected = [schedule for schedule in due[:until] if schedule.name not in names]
    return ScheduleCursor(b"%d" % rejected[-1].due_at_ms, rejected[-1].name.encode()) if rejected else None


def first_batch(plans: Sequence[tuple[DueSchedule, FiringPlan]]) -> list[tuple[DueSchedule, FiringPlan]]:
    """Return the leading plans whose ticks fit in one batch, and always at least one."""
    batch: list[tuple[DueSchedule, FiringPlan]] = []
    ticks = 0
    for due, plan in plans:
        ticks += len(plan.ticks)
        if batch and ticks > MAX_BATCH_SIZE:
            break
        batch.append((due, plan))
    return batch
