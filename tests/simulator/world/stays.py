"""Records when each job enters and leaves a state on the server, which listings only show at some instants."""

import pickle
import re
from math import inf

from echomq.testing.server.store import Entry, SortedSet, Store, Value
from tests.simulator.history import Deletion, History, Stay, Write
from tests.simulator.world.kernel import EPOCH

_JOB_SET = re.compile(rb"(emq:\{(.+)\}:)(?:g:.+:)?(pending|active|schedule|dead)")
_JOB_ROW = re.compile(rb"emq:\{.+\}:job:([^:]+)")
_JOB_KEY = re.compile(rb"(emq:\{.+\}:)job:([^:]+)(?::logs|:output)?")
_WORK = re.compile(rb"\d+ (result|keys|workflow) ")
_FINISHED_STEP = re.compile(rb"\d+ (result|received|slept|workflow) \S+ \S+ (.*)", re.DOTALL)


def _read_steps(row: dict[bytes, bytes]) -> dict[str, str]:
    return {name[5:].decode(): row[name].decode("latin-1") for name in row if name.startswith(b"step:")}


class RecordingStore(Store):
    def __init__(self, history: History) -> None:
        super().__init__(0)
        self._history = history
        self._scores: dict[bytes, dict[bytes, float]] = {}
        self._stays: dict[tuple[bytes, bytes], Stay] = {}
        self._deleted: list[str] = []

    def put(self, key: bytes, value: Value, expires_at_ms: int | None = None) -> Entry:
        if _JOB_SET.fullmatch(key):
            self._scores.setdefault(key, {})
        return super().put(key, value, expires_at_ms)

    def delete(self, key: bytes) -> bool:
        if (match := _JOB_ROW.fullmatch(key)) and (row := self.get(key, dict)) and b"workflow" not in row:
            self._deleted.append(match[1].decode())
        return super().delete(key)

    def record_changes(self, now: float, process: str, transition: str) -> None:
        for deleted in self._deleted:
            self._history.add(Deletion(start=now, end=now, job_id=deleted, transition=transition))
        self._deleted.clear()
        for key, before in self._scores.items():
            after = self.get(key, SortedSet).scores
            if key.endswith(b"active"):  # A renewed lease is the same claim.
                after = dict.fromkeys(after, 0)
            elif key.endswith(b"dead"):
                after = {job_id: 0 for job_id in after if not self._record_move(key.removesuffix(b"dead"), job_id)}
            if after == before:
                continue
            self._scores[key] = dict(after)
            for job_id, _ in before.items() - after.items():
                stay = self._stays.pop((key, job_id))
                stay.end, stay.ended_by, stay.ended_for = now, transition, process
            for job_id, score in sorted(after.items() - before.items()):
                self._stays[key, job_id] = self._history.add(self._create_stay(now, key, job_id, score, process))
        self._update_stays(now)

    def _update_stays(self, now: float) -> None:
        for (_, job_id), stay in self._stays.items():
            row = self.get(b"emq:{%b}:job:%b" % (stay.shard.encode(), job_id), dict)
            if stay.cancelled_at == inf and b"cancel" in row:
                stay.cancelled_at = now
            stay.last_uncounted = int(row.get(b"unspent", 0))
            stay.is_provisional = b"prefetched" in row and row[b"prefetched"] == row.get(b"attempts")
            if b"steps" in row or stay.last_steps:
                stay.last_steps = _read_steps(row)

    def record_writes(
        self, now: float, process: str, transition: str, commands: list[list[bytes]], tokens: dict[bytes, bytes]
    ) -> list[Write]:
        """Record the jobs that the commands of a transition have changed. It must follow `record_changes`."""
        prefixes: dict[bytes, bytes] = {}
        for name, key, *words in commands:
            if match := _JOB_SET.fullmatch(key):
                prefixes |= {word: match[1] for word in words if word.startswith(b"JOB")}
            else:
                matches = map(_JOB_KEY.fullmatch, [key, *words] if name == b"DEL" else [key])
                prefixes |= {match[2]: match[1] for match in matches if match}
        states = {job_id: stay.state for (_, job_id), stay in self._stays.items()}
        writes = []
        for job_id, prefix in prefixes.items():
            row = self.get(b"%bjob:%b" % (prefix, job_id), dict)
            steps = {name[5:]: _FINISHED_STEP.fullmatch(row[name]) for name in row if name.startswith(b"step:")}
            write = Write(
                start=now,
                job_id=job_id.decode(),
                process=process,
                transition=transition,
                sent=tokens.get(job_id, b"").decode(),
                state=states.get(job_id, "gone"),
                claim=b":".join(row[name] for name in (b"attempts", b"claim") if name in row).decode(),
                steps={name.decode(): repr(match.groups()) for name, match in steps.items() if match},
                is_stopped=not row or b"cancel" in row or b"cancelled" in row,
            )
            writes.append(self._history.add(write))
        return writes

    def dump(self) -> bytes:
        return pickle.dumps(self._entries)

    def restore(self, dump: bytes, now: float) -> None:
        self._entries = pickle.loads(dump)
        self.record_changes(now, "server", "failover")

    def _record_move(self, prefix: bytes, job_id: bytes) -> bool:
        """Return whether a dead job is being moved, and so continues as its copy."""
        if moved_to := self.get(b"%bjob:%b" % (prefix, job_id), dict).get(b"moved_to"):
            self._history.originals[moved_to.split()[1].decode()] = self._history.original(job_id.decode())
        return bool(moved_to)

    def _create_stay(self, now: float, key: bytes, job_id: bytes, score: float, process: str) -> Stay:
        [(prefix, shard, name)] = _JOB_SET.findall(key)
        row = self.get(b"%bjob:%b" % (prefix, job_id), dict)
        state = name.decode() if name != b"schedule" else "blocked" if score == inf else "scheduled"
        token, wait, detail, *_ = (row.get(b"wait", b"").decode() + "  ").split(" ")
        wait = wait if token.encode() == row.get(b"attempts") else ""
        holders = self.get(b"%bgate:holders:%b" % (prefix, row.get(b"gate", b"")), SortedSet)
        return Stay(
            start=now,
            job_id=job_id.decode(),
            stored_id=job_id.decode(),
            state=state,
            shard=shard.decode(),
            lane=row.get(b"group", b"").decode() or None,
            priority=int(row.get(b"priority", 0)),
            max_attempts=int(row.get(b"max_attempts", 0)) or None,
            token=int(row.get(b"attempts", 0)),
            due=round(score / 1000 - EPOCH, 3) if state == "scheduled" else 0,
            wait=wait,
            gate=detail if wait in ("blocked", "unblocked") else "",
            has_slot=holders.scores.get(job_id) == 0,
            was_ordered=b"ordered" in row,
            process=process,
            is_cancelled=b"cancelled" in row,
            is_expired=state == "dead" and row.get(b"last_error", b"").startswith(b"expired"),
            has_work=any(name.startswith(b"step:") and _WORK.match(row[name]) for name in row),
            steps=_read_steps(row),
            has_undos=b"undo" in row,
            is_undoing=b"ending" in row,
            is_compensated=b"stage" in row,
            revivals=int(row.get(b"revivals", 0)),
            crashes=int(row.get(b"crashes", 0)),
            uncounted=int(row.get(b"unspent", 0)),
            tick=(row[b"schedule"].decode(), round(int(row[b"tick"]) / 1000 - EPOCH, 3)) if b"tick" in row else None,
        )
