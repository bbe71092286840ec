"""Run the steps of a move between two shards. Any client can complete a move. See docs/protocol/moves.md."""

from collections.abc import Sequence
from typing import Final

from echomq._utils.clock import SYSTEM_RANDOM
from echomq.client._async.runner import AsyncCallRunner
from echomq.client.records.bulk import LEFT_STATE
from echomq.errors import EchoMQError
from echomq.protocol import Gone
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import list_features
from echomq.protocol.moves.calls import (
    MAX_MOVE_SIZE,
    MOVABLE,
    accept_move,
    begin_move,
    finish_move,
    list_move_targets,
    read_move,
)
from echomq.protocol.moves.records import JobCopy, Move
from echomq.protocol.results.calls import get_result
from echomq.protocol.states import StoredState

_REFUSED: Final = "refused"
_REASONS: Final = {MOVABLE: None, "changed": LEFT_STATE}  # The other replies of `begin_move` are reasons as they are.


async def move_jobs(
    runner: AsyncCallRunner,
    source: QueueKeys,
    target: QueueKeys,
    state: StoredState,
    job_ids: Sequence[JobId],
    *,
    dry_run: bool = False,
) -> list[str | None]:
    """Move those of the jobs that are in `state`. Return for each the reason why it stays, or None."""
    reasons: list[str | None] = []
    while batch := job_ids[len(reasons) : len(reasons) + MAX_MOVE_SIZE]:
        move_id = "" if dry_run else SYSTEM_RANDOM.token_hex(12)
        entries = await runner.run(begin_move(source, move_id, target, state, batch))
        copies = tuple(entry for entry in entries if isinstance(entry, JobCopy))
        accepted = await _complete(runner, source, Move(move_id, target, copies)) if copies else ()
        for entry in entries:
            if isinstance(entry, JobCopy):
                reasons.append(None if entry.job_id in accepted else _REFUSED)
            else:
                reasons.append(_REASONS.get(entry, entry))
    return reasons


async def finish_moves(runner: AsyncCallRunner, source: QueueKeys) -> int:
    """Complete the unfinished moves of a shard, and return the number of jobs that have left it.

    A target that fails does not hold up the others. Its error is raised at the end.
    """
    if "moves" not in await runner.run(list_features(source)):  # Unlike `read_move`, it registers no queue.
        return 0
    count, after = 0, ""
    failure: EchoMQError | None = None
    while (move := await runner.run(read_move(source, after=after))) is not None:
        after = move.move_id
        try:
            count += len(await _complete(runner, source, move))
        except EchoMQError as error:
            failure = failure or error
    if failure is not None:
        raise failure
    return count


async def find_moved(runner: AsyncCallRunner, sources: Sequence[QueueKeys], job_id: JobId) -> QueueKeys | None:
    """Return the shard that has a job or its result, among those that jobs from `sources` may have reached."""
    to_visit, seen = list(sources), set()
    while to_visit:
        for target in await runner.run(list_move_targets(to_visit.pop())):
            if target.base not in seen:
                if not isinstance(await runner.run(get_result(target, job_id)), Gone):
                    return target
                seen.add(target.base)
                to_visit.append(target)
    return None


async def _complete(runner: AsyncCallRunner, source: QueueKeys, move: Move) -> tuple[JobId, ...]:
    # An error is no reason to put the jobs back: another client may deliver the same move successfully.
    accepted = () if move.target is None else await runner.run(accept_move(move.target, move.move_id, move.jobs))
    await runner.run(finish_move(source, move.move_id, accepted))
    return accepted
