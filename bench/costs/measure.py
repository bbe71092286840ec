"""Measure each case in alternating rounds with what it is compared with."""

import statistics
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from comparison.processes import MeasurementError, Sample
from comparison.queues import QUEUES, ROOT, Installation

from costs.cases import THREAD, Case
from costs.deployment import Deployment, System
from costs.report import Row

MAX_COUNT = 2_000
MAX_WARM_UPS = 30  # A worker may add its task processes one round at a time.
IDLE_WARM_UP_S = 8  # A new worker declares its tasks and schedules, and confirms them once after about 5 s.
IDLE_S = 15
SLOW_ROUND_MS = 2_000  # A round that takes this long is precise enough alone.


@dataclass(frozen=True)
class Side:
    """A case on one system."""

    system: System
    case: Case

    @property
    def deployment(self) -> tuple[System, str]:
        """The same for all sides that share their processes."""
        return self.system, self.case.group


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    Attributes:
        installations: The queues by name.
        rounds: The number of samples of each side.
        seconds: The CPU time that a round should take.
        against: The source directory of another echomq to measure.
    """

    installations: Mapping[str, Installation]
    rounds: int
    seconds: float
    against: Path | None

    def measure(self, cases: list[Case]) -> Iterator[Row]:
        """Yield the rows of each case. A deployment runs from the first case that needs it to the last."""
        groups = list(dict.fromkeys(case.group for case in cases))
        plan = [(case, self._sides(case)) for case in sorted(cases, key=lambda case: groups.index(case.group))]
        everything = [side for _, sides in plan for side in sides]
        running: dict[tuple[System, str], Deployment] = {}

        def start(side: Side) -> None:
            members = {other.case.name: other.case for other in everything if other.deployment == side.deployment}
            running[side.deployment] = Deployment(
                side.system, self.installations[side.system.queue], [*members.values()]
            )

        try:
            for position, (case, sides) in enumerate(plan):
                needed = {side.deployment for _, later in plan[position + 1 :] for side in later}
                try:
                    with ThreadPoolExecutor() as pool:
                        list(pool.map(start, {s.deployment: s for s in sides if s.deployment not in running}.values()))
                    yield from self._rows(case, self._sample(case, {side: running[side.deployment] for side in sides}))
                except MeasurementError as error:  # One broken case must not end the run.
                    print(f"{case.name}: {error}", file=sys.stderr)
                    yield Row(case.name, error=str(error).partition("\n")[0])
                    needed -= {side.deployment for side in sides}
                for key in running.keys() - needed:
                    running.pop(key).close()
        finally:
            for deployment in running.values():
                deployment.close()

    def _sides(self, case: Case) -> list[Side]:
        sides = [Side(System(peer), case) for peer in case.peers]
        for executor in case.executors:
            sides += [_own(case, executor), *([_own(case, executor, self.against)] if self.against else [])]
            if isinstance(case.reference, Case):
                sides.append(_reference(case.reference, executor))
        return list(dict.fromkeys(sides))

    def _sample(self, case: Case, deployments: Mapping[Side, Deployment]) -> dict[Side, Sample]:
        """Return the medians of each side."""
        if case.metric == "commands":  # Counts do not depend on what else runs.
            with ThreadPoolExecutor(len(deployments)) as pool:
                samples = pool.map(lambda side: _sample_idle(deployments[side], side.case), deployments)
                return dict(zip(deployments, samples, strict=True))
        series = {side: self._take_samples(deployment, side.case) for side, deployment in deployments.items()}
        rounds = [{side: next(series[side]) for side in series} for _ in range(self.rounds)]
        return {
            side: {part: statistics.median(each[side][part] for each in rounds) for part in rounds[0][side]}
            for side in series
        }

    def _take_samples(self, deployment: Deployment, case: Case) -> Iterator[Sample]:
        """Yield samples, leaving out the first, and any that had too few jobs or saw a process start."""
        count, discarded = case.min_count, 0
        deployment.sample(case, min(count, 10))
        while discarded < MAX_WARM_UPS:
            sample = deployment.sample(case, count)
            wanted = min(MAX_COUNT, round(1000 * self.seconds / sample["total"])) if sample else count
            if sample is None or wanted > 1.5 * count:
                count, discarded = max(count, wanted), discarded + 1
                continue
            yield sample
            while sample["total"] * count > SLOW_ROUND_MS:
                yield sample
        raise MeasurementError("the worker keeps starting or stopping processes")

    def _rows(self, case: Case, medians: Mapping[Side, Sample]) -> Iterator[Row]:
        peers = {QUEUES[peer].title: medians[Side(System(peer), case)][case.metric] for peer in case.peers}
        for executor in case.executors:
            if isinstance(case.reference, Case):
                compared_with = case.reference.name
                reference = medians[_reference(case.reference, executor)][case.metric]
            elif case.reference:
                compared_with, reference = "budget", case.reference
            else:
                compared_with, reference = min(peers.items(), key=lambda item: item[1])
            parts = medians[_own(case, executor)]
            yield Row(
                case.name,
                executor=executor,
                unit="commands/s" if case.metric == "commands" else "ms",
                cost=parts[case.metric],
                before=medians[_own(case, executor, self.against)][case.metric] if self.against else None,
                compared_with=compared_with,
                reference=reference,
                target=case.target,
                peers=peers,
                parts=parts,
                rounds=self.rounds,
            )


def _own(case: Case, executor: str, source: Path | None = ROOT / "src") -> Side:
    return Side(System("echomq", executor, source), case)


def _reference(case: Case, executor: str) -> Side:
    return _own(case, (executor or THREAD) if case.workers else "")


def _sample_idle(deployment: Deployment, case: Case) -> Sample:
    deployment.sample(case, IDLE_WARM_UP_S)
    if sample := deployment.sample(case, IDLE_S):
        return sample
    raise MeasurementError("the idle worker started or stopped a process")
