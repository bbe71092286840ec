"""Lay out the stages of a workflow as rows of boxes that read from top to bottom.

A *stage* groups the nodes that run the same task after the same stages. Stages that can run side by side share a row.
A row never wraps, because its second line would look like a later step. Instead, stages share a box until the row fits.

A *lane* here is a gap between boxes through which an edge passes, and has nothing to do with the lanes of a queue.

The page of a workflow calls `draw`. For example, a workflow that runs `split`, then 100 `resize` jobs and then `merge`
has 102 *nodes* (jobs) but three stages, and is drawn as three rows of one box each.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Final, NamedTuple

from echomq.features.workflows.outline import Stage
from echomq.protocol.workflows.records import Trigger

# The browser divides a row among its cells in these proportions. See `.graph-cell` and `.graph-lane` in app.css.
_BOX_SHARE: Final = 20
_LANE_SHARE: Final = 1
_MAX_EDGES: Final = 500


class Box(NamedTuple):
    """One or more stages that are drawn together. If the box has exactly one node, `node` is that node's index."""

    stages: tuple[int, ...]
    tasks: tuple[str, ...]
    node: int | None


class Edge(NamedTuple):
    """A part of a dependency, as an SVG path in a square of 100 units that the browser stretches."""

    path: str
    trigger: Trigger


class Row(NamedTuple):
    """The edges that lead down to a row, and its cells from left to right: boxes, and the edges in its lanes."""

    edges: list[Edge]
    cells: list[Box | Edge]

    @property
    def boxes(self) -> list[Box]:
        """The cells that are not lanes."""
        return [cell for cell in self.cells if isinstance(cell, Box)]


class _Cell:
    """A place in a row. `center` is a percentage of the row's width."""

    def __init__(self, depth: int, content: Box | Edge) -> None:
        self.depth = depth
        self.content = content
        self.share = _BOX_SHARE if isinstance(content, Box) else _LANE_SHARE
        self.above: dict[_Cell, Trigger] = {}
        self.center = 0.0


def find_depths(stages: Sequence[Stage]) -> list[int]:
    """Return the row of each stage, which is the first below all of its dependencies."""
    depths: list[int] = []
    for stage in stages:
        depths.append(max((depths[other] + 1 for other in stage.after), default=0))
    return depths


def draw(stages: Sequence[Stage], *, columns: int) -> list[Row]:
    """Return rows of at most `columns` boxes. Each row is ordered by the mean position of the cells above it."""
    depths = find_depths(stages)
    rows: list[list[_Cell]] = []
    cell_of: dict[int, _Cell] = {}
    dependents: defaultdict[_Cell, dict[_Cell, Trigger]] = defaultdict(dict)
    for depth in range(max(depths, default=-1) + 1):
        sources = {
            position: {cell_of[other]: trigger for other, trigger in stage.after.items()}
            for position, stage in enumerate(stages)
            if depths[position] == depth
        }
        rows.append([_Cell(depth, box) for box in _fill_row(stages, sources, columns)])
        for cell in rows[depth]:
            assert isinstance(cell.content, Box)
            for position in cell.content.stages:
                cell_of[position] = cell
                for other, trigger in stages[position].after.items():
                    # Two boxes have one edge. It is only drawn as optional if no dependency between them is required.
                    if dependents[cell_of[other]].get(cell) is not Trigger.SUCCESS:
                        dependents[cell_of[other]][cell] = trigger
    _connect(rows, dependents)
    return [_place(row) for row in rows]


def _fill_row(stages: Sequence[Stage], sources: Mapping[int, Mapping[_Cell, Trigger]], columns: int) -> list[Box]:
    """Divide the stages of a row among as many boxes as fit. `sources` has the boxes that each stage waits for."""
    # Try ever coarser groupings until the row fits: each stage, same task and dependencies, same dependencies,
    # everything.
    groupings: list[Callable[[int], Hashable]] = [
        lambda position: position,
        lambda position: (stages[position].task, frozenset(sources[position].items())),
        lambda position: frozenset(sources[position].items()),
        lambda _: None,
    ]
    groups: defaultdict[Hashable, list[int]] = defaultdict(list)
    for key in groupings:
        groups.clear()
        for position in sources:
            groups[key(position)].append(position)
        if len(groups) <= columns:
            break
    boxes = []
    for positions in groups.values():
        members = [stages[position] for position in positions]
        node = members[0].sample.index if sum(stage.total for stage in members) == 1 else None
        boxes.append(Box(tuple(positions), tuple(dict.fromkeys(stage.task for stage in members)), node))
    return boxes


def _connect(rows: Sequence[list[_Cell]], dependents: Mapping[_Cell, Mapping[_Cell, Trigger]]) -> None:
    """Link each cell to the cells above it. An edge that skips a row gets a lane in that row."""
    lanes: dict[Hashable, _Cell] = {}
    edges = [(source, *edge) for source, targets in dependents.items() for edge in targets.items()]
    for source, target, trigger in edges[:_MAX_EDGES]:
        route = [source]
        for depth in range(source.depth + 1, target.depth):
            # Boxes with the same dependents share their lanes, so a wide fan-in or fan-out needs only one.
            if (key := (frozenset(dependents[source].items()), trigger, depth)) not in lanes:
                lanes[key] = _Cell(depth, Edge("M50 0V100", trigger))
                rows[depth].append(lanes[key])
            route.append(lanes[key])
        for above, below in pairwise([*route, target]):
            below.above[above] = trigger


def _place(row: Sequence[_Cell]) -> Row:
    """Set the centers of a row's cells. The row above must have been placed."""
    cells = sorted(row, key=lambda cell: fmean([other.center for other in cell.above] or [50]))
    total, left = sum(cell.share for cell in cells), 0
    for cell in cells:
        cell.center = round(100 * (left + cell.share / 2) / total, 2)
        left += cell.share
    edges = [
        Edge(f"M{above.center:g} 0C{above.center:g} 50 {cell.center:g} 50 {cell.center:g} 100", trigger)
        for cell in cells
        for above, trigger in cell.above.items()
    ]
    return Row(edges, [cell.content for cell in cells])
