"""One call of every handle, with each reply that its body can give and the answer that the handle makes of it."""

from tests.unit.protocol.cases import attempts, jobs, lanes, schedules
from tests.unit.protocol.cases import enqueue as admission
from tests.unit.protocol.cases import maintenance as moving
from tests.unit.protocol.cases import queues as queue
from tests.unit.protocol.cases.base import KEYS, J, K, Row, T

__all__ = ["KEYS", "ROWS", "J", "K", "Row", "T"]

ROWS: tuple[Row, ...] = (
    *admission.ROWS,
    *attempts.ROWS,
    *moving.ROWS,
    *jobs.ROWS,
    *queue.ROWS,
    *lanes.ROWS,
    *schedules.ROWS,
)
