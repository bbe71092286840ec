"""Lay out the stages of a workflow as a drawing that reads from top to bottom. Units are CSS pixels.

A *stage* groups the nodes that run the same task after the same stages, and is drawn as one box. A *lane* here is a gap
between boxes through which edges pass, and has nothing to do with the lanes of a queue.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import count, pairwise
from statistics import fmean
from typing import Final, NamedTuple

from echomq.features.workflows.outline import Stage
from echomq.protocol.workflows.records import Trigger

_BOX_WIDTH: Final = 168
_BOX_HEIGHT: Final = 48
_LANE_WIDTH: Final = 0
_COLUMN_GAP: Final = 12
_ROW_GAP: Final = 36
_MARGIN: Final = 4
_MAX_EDGES: Final = 500


class Box(NamedTuple):
    """A stage and its top left corner."""

    stage: Stage
    x: float
    y: float


class Edge(NamedTuple):
    """A dependency as an SVG path."""

    path: str
    trigger: Trigger


class Drawing(NamedTuple):
    """Everything that the template needs."""

    boxes: list[Box]
    edges: list[Edge]
    width: float
    height: float
    box_width: int = _BOX_WIDTH
    box_height: int = _BOX_HEIGHT


class _Cell:
    """A place in a row: a box, or a narrow lane through which an edge passes between the boxes."""

    def __init__(self, row: int, width: int) -> None:
        self.row = row
        self.width = width
        self.above: set[_Cell] = set()
        self.center = 0.0

    @property
    def top(self) -> float:
        return _MARGIN + self.row * (_BOX_HEIGHT + _ROW_GAP)


def draw(stages: Sequence[Stage], *, columns: int) -> Drawing:
    """Put each stage in the first row below its dependencies that has fewer than `columns` boxes.

    Each row is ordered by the mean position of the cells above it.
    """
    rows: defaultdict[int, list[_Cell]] = defaultdict(list)
    boxes_in_row: Counter[int] = Counter()
    cells: list[_Cell] = []
    lanes: dict[tuple[object, int], _Cell] = {}
    routes: list[tuple[list[_Cell], Trigger]] = []
    # Stages with the same dependents share their lanes, so a wide fan-in or fan-out needs only one.
    dependents = [tuple(stage.after.get(position) for stage in stages) for position in range(len(stages))]
    for stage in stages:
        first_row = max((cells[other].row + 1 for other in stage.after), default=0)
        cell = _Cell(next(row for row in count(first_row) if boxes_in_row[row] < columns), _BOX_WIDTH)
        for other, trigger in stage.after.items():
            route = [cells[other]]
            for row in range(cells[other].row + 1, cell.row):
                if (key := (dependents[other], row)) not in lanes:
                    lanes[key] = _Cell(row, _LANE_WIDTH)
                    rows[row].append(lanes[key])
                route.append(lanes[key])
            route.append(cell)
            for above, below in pairwise(route):
                below.above.add(above)
            routes.append((route, trigger))
        cells.append(cell)
        rows[cell.row].append(cell)
        boxes_in_row[cell.row] += 1
    width = max(map(_row_width, rows.values()), default=0) + 2 * _MARGIN
    for row in range(len(rows)):
        left = (width - _row_width(rows[row])) / 2
        for cell in sorted(rows[row], key=lambda cell: fmean([other.center for other in cell.above] or [0])):
            cell.center = left + cell.width / 2
            left += cell.width + _COLUMN_GAP
    return Drawing(
        [Box(stage, cell.center - _BOX_WIDTH / 2, cell.top) for stage, cell in zip(stages, cells, strict=True)],
        [Edge(_path(route), trigger) for route, trigger in routes[:_MAX_EDGES]],
        width,
        max(len(rows) * (_BOX_HEIGHT + _ROW_GAP) - _ROW_GAP, 0) + 2 * _MARGIN,
    )


def _row_width(row: Sequence[_Cell]) -> int:
    return sum(cell.width + _COLUMN_GAP for cell in row) - _COLUMN_GAP


def _path(route: Sequence[_Cell]) -> str:
    parts = [f"M{route[0].center:g} {route[0].top + _BOX_HEIGHT:g}"]
    for above, cell in pairwise(route):
        middle = cell.top - _ROW_GAP / 2
        parts.append(f"V{above.top + _BOX_HEIGHT:g}C{above.center:g} {middle:g} {cell.center:g} {middle:g}")
        parts.append(f"{cell.center:g} {cell.top:g}")
    return " ".join(parts)
