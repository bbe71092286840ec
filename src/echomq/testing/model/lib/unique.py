"""The keys of unique jobs. A key only names a job, whose state decides whether the key is held."""

from functools import partial

from echomq.testing.model.lib.lanes import KeyNames
from echomq.testing.model.lib.script import try_read
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["DedupKey", "release_key"]


class DedupKey:
    """The key `de:<did>`, its period marker and its entry in the `unique` index."""

    def __init__(self, space: Keyspace, names: KeyNames, did: bytes) -> None:
        self._space = space
        self._names = names
        self._did = did
        self._key = names.key(b"de:" + did)
        self._period_key = self._key + b":period"

    def holder(self, rule: bytes) -> bytes | None:
        """Return the id of the job that holds the key under `rule`. Raises `KeyTypeError` if the key is corrupt."""
        job = self._space.string(self._key).get()
        if job is None:
            return None
        row, _ = try_read(lambda: self._space.hash(self._names.row(job)))
        if row is None:
            return None
        attempts = row.get(b"attempts")
        if attempts is not None:
            if row.get(b"state") != b"awaiting_children" and not self._is_queued(job, row.get(b"group")):
                return None
            if attempts == b"0" or rule == b"finished":
                return job
        throttled, _ = try_read(lambda: self._space.string(self._period_key).get())
        return job if throttled == job else None

    def _is_queued(self, job: bytes, group: bytes | None) -> bool:
        keys = [self._names.key(name) for name in (b"pending", b"active", b"schedule")]
        if group is not None:
            keys.append(self._names.lane(group))
        return any(job in (try_read(partial(self._space.zset, key))[0] or ()) for key in keys)

    def acquire(self, job: bytes, rule: bytes, period_ms: int, *, check_at_ms: int) -> None:
        """Make a new job the holder. The index must be validated first."""
        space = self._space
        self.delete()
        space.string(self._key).set(job)
        if period_ms:
            space.string(self._period_key).set(job)
            space.expire_in(self._period_key, period_ms)
        space.zset(self._names.key(b"unique")).add(self._did, max(check_at_ms, space.now_ms + period_ms))
        row = space.hash(self._names.row(job))
        row.set(b"unique", self._did)
        row.set(b"unique_rule", rule)

    def release(self, job: bytes) -> None:
        """Delete the key if it names `job`."""
        if try_read(lambda: self._space.string(self._key).get())[0] == job:
            self.delete()

    def delete(self) -> None:
        """Delete the key, whatever it holds."""
        self._space.delete(self._key)
        self._space.delete(self._period_key)
        try_read(lambda: self._space.zset(self._names.key(b"unique")).remove(self._did))


def release_key(space: Keyspace, names: KeyNames, job: bytes) -> None:
    """Release the unique key of a job that is being discarded, if the job still holds it."""
    did, _ = try_read(lambda: space.hash(names.row(job)).get(b"unique"))
    if did is not None:
        DedupKey(space, names, did).release(job)
