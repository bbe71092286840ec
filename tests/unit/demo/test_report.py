"""The demo's handler, journal, result verification and statistics."""

import os
from pathlib import Path

import msgspec
import pytest

from echomq import JobId
from echomq.protocol import Failed, Finished, Gone, StoredState, Waiting
from examples.demo.report import ResultVerdict, jobs_per_second, percentile, verify_results, waits_ms
from examples.demo.worker import (
    DigestHandler,
    FileDigest,
    FileJob,
    JournalEntry,
    JournalReader,
    JournalWriter,
    KillBarrier,
    decode_digest,
    digest_file,
    encode_job,
)

JOB, OTHER = JobId.parse("JOB0NgWefAEJfs"), JobId.parse("JOB0NgWefAEJft")
EXPECTED = FileDigest(3, 1, b"\x01" * 32)
WRONG = FileDigest(3, 1, b"\x02" * 32)


def finished(digest: FileDigest | bytes, *, attempts: int = 1, at_ms: int = 0) -> Finished:
    result = digest if isinstance(digest, bytes) else msgspec.msgpack.encode(digest)
    return Finished(JOB, result, attempts, at_ms)


def problem_kinds(verdict: ResultVerdict | None, *, current: FileDigest = EXPECTED) -> list[str]:
    verdicts = {} if verdict is None else {JOB: verdict}
    return [
        problem.kind
        for problem in verify_results({JOB: b"/f"}, verdicts, {JOB: EXPECTED}, read_again=lambda _path: current)
    ]


@pytest.mark.parametrize(
    ("verdict", "kinds"),
    [
        (finished(EXPECTED), []),
        (finished(WRONG), ["mismatched"]),
        (finished(b"\xc1"), ["mismatched"]),
        (finished(b""), ["mismatched"]),
        (Gone(JOB), ["lost"]),
        (Waiting(JOB, StoredState.ACTIVE, 1), ["lost"]),
        (Failed(JOB, "boom", 3), ["failed"]),
        (None, ["lost"]),
    ],
)
def test_classifies_result(verdict: ResultVerdict | None, kinds: list[str]) -> None:
    assert problem_kinds(verdict) == kinds


def test_changed_file_is_not_a_mismatch() -> None:
    newer = FileDigest(9, 9, b"\x03" * 32)

    assert problem_kinds(finished(newer), current=newer) == [], "the worker read the new content"
    assert problem_kinds(finished(WRONG), current=newer) == ["changed"]
    assert problem_kinds(finished(b""), current=newer) == ["changed"]


def test_lost_job_is_reported_even_if_file_changed() -> None:
    assert problem_kinds(Gone(JOB), current=WRONG) == ["lost"]


@pytest.mark.parametrize(
    ("content", "lines"),
    [(b"", 0), (b"x", 1), (b"\n", 1), (b"a\nb", 2), (b"a\nb\n", 2), (b"\n\n\n", 3), (b"a\r\nb", 2)],
)
def test_counts_unterminated_last_line(tmp_path: Path, content: bytes, lines: int) -> None:
    (tmp_path / "f").write_bytes(content)

    digest = digest_file(os.fsencode(tmp_path / "f"))

    assert (digest.size_bytes, digest.lines, digest.error) == (len(content), lines, "")


def test_digest_spans_chunks(tmp_path: Path) -> None:
    (tmp_path / "whole").write_bytes(b"x" * (1 << 20) + b"\n" + b"y" * (1 << 20))

    digest = digest_file(os.fsencode(tmp_path / "whole"))

    assert (digest.size_bytes, digest.lines) == ((2 << 20) + 1, 2)


@pytest.mark.parametrize("kind", ["missing", "folder", "link"])
def test_digest_returns_read_errors(tmp_path: Path, kind: str) -> None:
    if kind == "folder":
        (tmp_path / kind).mkdir()
    if kind == "link":
        (tmp_path / kind).symlink_to(__file__)

    assert digest_file(os.fsencode(tmp_path / kind)).error


def test_digest_does_not_block_on_fifo(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")

    assert digest_file(os.fsencode(tmp_path / "pipe")).size_bytes == 0


def test_percentile_uses_nearest_rank() -> None:
    assert percentile([], 50) is None
    assert percentile([7], 99) == 7
    assert percentile(list(range(1, 101)), 50) == 50
    assert percentile(list(range(1, 101)), 99) == 99
    assert percentile([1, 2], 50) == 1


def test_wait_ends_at_first_start() -> None:
    minted = JOB.minted_at_ms
    started = [JournalEntry(JOB, 2, minted + 2000), JournalEntry(JOB, 1, minted + 5)]

    assert waits_ms(started, [JOB, OTHER]) == [5]


def test_wait_is_never_negative() -> None:
    assert waits_ms([JournalEntry(JOB, 1, JOB.minted_at_ms - 50)], [JOB]) == [0]


def test_throughput_excludes_retries() -> None:
    verdicts = [finished(EXPECTED, at_ms=at) for at in range(0, 1001, 100)]

    assert jobs_per_second([*verdicts, finished(EXPECTED, attempts=2, at_ms=9000)]) == 11.0
    assert jobs_per_second(verdicts[:1]) is None
    assert jobs_per_second([]) is None


def test_journal_ignores_partial_entry(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    reader = JournalReader(path)
    assert (reader.count(), reader.read()) == (0, [])
    writer = JournalWriter(path)

    assert [writer.append(JOB, 1), writer.append(OTHER, 2)] == [1, 2]
    writer.close()
    with path.open("ab") as file:
        file.write(b"half")

    assert reader.count() == 2
    assert [(record.job_id, record.token) for record in reader.read()] == [(JOB, 1), (OTHER, 2)]


def test_handler_writes_journal_before_gate(tmp_path: Path) -> None:
    class FakeContext:
        job_id, token, payload = JOB, 1, encode_job(os.fsencode(tmp_path / "f"))

    (tmp_path / "f").write_bytes(b"text")
    seen: list[int] = []
    reader = JournalReader(tmp_path / "journal")
    writer = JournalWriter(tmp_path / "journal")

    def gate(started: int) -> None:
        seen.extend([started, reader.count()])

    result = DigestHandler(writer, gate).handle(FakeContext())
    writer.close()

    assert seen == [1, 1]
    digest = decode_digest(result)
    assert digest is not None
    assert (digest.size_bytes, digest.lines) == (4, 1)


def test_payload_preserves_non_utf8_path() -> None:
    assert msgspec.msgpack.decode(encode_job(b"/a\n\xff"), type=FileJob).path == b"/a\n\xff"


def test_gate_does_not_block_other_jobs_or_after_release() -> None:
    gate = KillBarrier(2)
    gate(1)
    gate.release()
    gate(2)
    KillBarrier(None)(1)
