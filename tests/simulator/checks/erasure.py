"""The promises of an erasure. Erasing unfinished jobs during the work is checked like any other removal."""

from collections.abc import Iterator

from tests.simulator.checks.facts import Facts
from tests.simulator.history import Erasure, TaskErasure


def erasure_leaves_only_what_it_reports(facts: Facts) -> Iterator[str]:
    """No key has data of an erased job, and exactly the jobs with outstanding undos are kept and reported."""
    for erasure in facts.history.all(Erasure):
        kept = {stay.job_id for stay in facts.stays if stay.has_undos and stay.start <= erasure.start <= stay.end}
        if erasure.skipped != ({"undo": len(kept)} if kept else {}):
            yield f"the erasure has skipped {erasure.skipped}, and {len(kept)} jobs have undos"
        for key in erasure.keys:
            if not any(job_id in key for job_id in kept):
                yield f"{key} has outlasted the erasure"


def completed_jobs_are_erased_exactly(facts: Facts) -> Iterator[str]:
    """While work goes on, the completed jobs of one task lose their records, results and output, and no others do."""
    for erasure in facts.history.all(TaskErasure):
        for trace in erasure.before:
            is_selected = any(job_id in trace for job_id in erasure.erased)
            if is_selected == (trace in erasure.after):
                yield f"the erasure at {erasure.start:.3f} has {'left' if is_selected else 'taken'} {trace}"
