"""Helpers for the output of jobs."""

from collections.abc import Iterable
from typing import Any, cast

from echomq import JobId
from echomq.client import Jobs
from echomq.engine.tasks.chunk import Chunk
from echomq.features.output.chunks import encode_chunk_value
from echomq.protocol.output.records import LOG, pack_chunk
from echomq.serialization.tags import TypeRegistry


def shown(chunks: Iterable[Chunk]) -> list[Any]:
    """Return the values that a reader ends up with if it applies the resets. A gap shows as `...`."""
    parts: dict[int | None, list[Any]] = {}
    for chunk in chunks:
        if chunk.type == "reset":
            parts = {} if chunk.part is None else parts | {chunk.part: []}
        elif chunk.type not in ("log", "idle"):
            parts.setdefault(chunk.part, []).append(... if chunk.type == "gap" else chunk.value)
    return [value for part in parts.values() for value in part]


def store_log_lines(jobs: Jobs, job_id: str, *lines: str) -> None:
    """Give a job in any state these log lines as its first output."""
    store_chunks(jobs, job_id, *((LOG, 0, line) for line in lines))


def store_chunks(jobs: Jobs, job_id: str, *chunks: tuple[str, int, object]) -> None:
    """Give a job in any state its first output: the type, part and value of each chunk."""
    key, end = jobs.keys.job_output(JobId.parse(job_id)), 0
    for type_name, part, value in chunks:
        chunk = pack_chunk(type_name, part, encode_chunk_value(value, TypeRegistry()))
        end += len(chunk) + 32
        cast("Any", jobs._runner).command("XADD", key, f"1-{end}", "c", chunk)
