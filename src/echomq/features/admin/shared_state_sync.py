# Generated from shared_state_aio.py by tools/generate_sync.py. Do not edit.
"""State that all producers and workers of an application share, for coordination outside of any queue.

A *marker* is a string in a bounded set, which can record that something has been seen. A *permit* is one use of a rate
limit. An *election* chooses one leader among processes, for a *term* that the leader has to renew.
"""

from collections.abc import Sequence

from echomq._utils.validation import MAX_SAFE_INTEGER, Duration, to_ms
from echomq.engine.session.runner_sync import SyncCallRunner, run_or_raise
from echomq.engine.tasks.options.limit import Rate
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.shared.calls import add_markers, campaign, get_election, get_markers, reserve_token
from echomq.protocol.shared.records import Election
from echomq.protocol.sizes import MAX_BATCH_SIZE


class SharedState:
    """Markers, rate limits and elections, by name. Returned by `EchoMQ.ashared` (asyncio) or `EchoMQ.shared`.

    They belong to the application's namespace, not to a queue. A name has 1 to 255 characters from `A-Z a-z 0-9 . _ -`.
    Methods can raise `ValidationError`, `ConnectionFailedError`, `OutcomeUnknownError` and `ServerError`.
    """

    def __init__(self, runner: SyncCallRunner, namespace: str | None) -> None:
        self._runner = runner
        self._namespace = namespace

    def add_markers(self, name: str, markers: Sequence[str], *, keep: int = 100_000) -> None:
        """Add strings to a set, or reset their age. Each batch of 1,000 is atomic.

        Args:
            name: The name of the set.
            markers: The strings.
            keep: The size of the set, up to 1,000,000. The oldest markers are dropped first. They do not expire.
        """
        calls = [add_markers(self._namespace, name, batch, keep=keep) for batch in _split(markers)]
        run_or_raise(self._runner, calls)

    def get_markers(self, name: str, markers: Sequence[str]) -> dict[str, float]:
        """Return those of `markers` that are in the set `name`, each with its age in seconds on the server clock."""
        calls = [get_markers(self._namespace, name, batch) for batch in _split(markers)]
        found = run_or_raise(self._runner, calls)
        return {marker: age_ms / 1000 for ages in found for marker, age_ms in ages.items()}

    def reserve_permit(self, name: str, rate: Rate | str, *, max_wait: Duration | None = None) -> float:
        """Take the next permit of a rate limit, which may lie in the future. Does not wait for it.

        Args:
            name: The name of the limit.
            rate: A `Rate`, or a string such as "30/m".
            max_wait: Do not take the permit if it is due later than this, in seconds or as a timedelta.

        Returns:
            The seconds until the permit is due. It was taken unless this exceeds `max_wait`.
        """
        rate = Rate.parse(rate)
        bucket = RateLimit(rate.count, rate.period_ms, rate.burst or 1)
        max_wait_ms = MAX_SAFE_INTEGER if max_wait is None else to_ms("max_wait", max_wait)
        return self._runner.run(reserve_token(self._namespace, name, bucket, max_wait_ms=max_wait_ms)) / 1000

    def campaign(
        self, name: str, candidate: str, *, ttl: Duration, rank: int = 0, state: bytes | None = None
    ) -> Election:
        """Become the leader if there is none, or renew the term. Call this several times per `ttl`.

        A leader can be replaced at any moment, so what it does must be idempotent.

        Args:
            name: The name of the election.
            candidate: A name unique to the calling process.
            ttl: The length of the term, up to an hour, in seconds or as a timedelta. 0 resigns.
            rank: A candidate with a higher rank than the leader's takes over at once.
            state: Data for the next leader, kept for 30 days after the last term. It is ignored unless the caller was
                already the leader, so that a new leader can first read it with `get_election`.
        """
        call = campaign(self._namespace, name, candidate, ttl_ms=to_ms("ttl", ttl), rank=rank, state=state)
        return self._runner.run(call)

    def get_election(self, name: str) -> Election:
        """Return the leader and the state of an election, without taking part."""
        return self._runner.run(get_election(self._namespace, name))


def _split(markers: Sequence[str]) -> list[Sequence[str]]:
    return [markers[start : start + MAX_BATCH_SIZE] for start in range(0, len(markers), MAX_BATCH_SIZE)]
