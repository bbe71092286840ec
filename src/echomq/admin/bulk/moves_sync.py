# Generated from moves_aio.py by tools/generate_sync.py. Do not edit.
"""Move jobs to another queue by copying and removing them. See docs/protocol/moves.md."""

from collections.abc import Callable, Mapping
from contextlib import suppress

from echomq.engine.session.runner_sync import SyncCallRunner
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.moves.calls import JobCopy, accept_move, begin_move, expire_move, finish_move, get_move
from echomq.protocol.states import StoredState
from echomq.queues.base_sync import router_of
from echomq.queues.jobs_sync import Jobs


def move_jobs(
    runner: SyncCallRunner,
    source: QueueKeys,
    state: StoredState,
    jobs: Mapping[JobId, tuple[QueueKeys, JobId] | None],
    *,
    now_ms: int,
) -> list[object]:
    """Move those of the jobs that are in `state`, and return the verdicts of `begin_move`.

    `jobs` has the queue and the id for each copy, or None to only continue a move that has begun. A job whose copy
    cannot be stored does not hold up the others. Its error is raised at the end. `now_ms` is the server's time.
    """
    verdicts = runner.run_all([begin_move(source, job_id, state, to) for job_id, to in jobs.items()])
    copies = {job_id: copy for job_id, copy in zip(jobs, verdicts, strict=True) if isinstance(copy, JobCopy)}
    # An error is no reason to revive a job: its copy may have been stored, or another client may store it.
    stored = runner.run_all([accept_move(copy, read_at_ms=now_ms) for copy in copies.values()])
    copied = [job_id for job_id, reply in zip(copies, stored, strict=True) if not isinstance(reply, EchoMQError)]
    removed = runner.run_all([finish_move(source, job_id, copies[job_id].job_id) for job_id in copied])
    finished = [job_id for job_id, reply in zip(copied, removed, strict=True) if not isinstance(reply, EchoMQError)]
    with suppress(EchoMQError):  # The receipts only stay for longer.
        runner.run_all([expire_move(copies[job_id]) for job_id in finished])
    for reply in (*stored, *removed):
        if isinstance(reply, EchoMQError):
            raise reply
    return [*verdicts]


def describe_move(
    get_jobs: Callable[[str], Jobs],
    list_queues: Callable[[], list[str]],
    job_id: JobId,
    queue: str | None,
) -> str | None:
    """Tell an operator where a missing job is now, if it was moved out of this queue, or out of any."""
    for name in [queue] if queue else list_queues():
        router = router_of(get_jobs(name))
        for keys in router.list_keys():
            if copy := router.runner.run(get_move(keys, job_id)):
                return f"{job_id} was moved to queue {copy.target.queue}, where it is job {copy.job_id}"
    return None
