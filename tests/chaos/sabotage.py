"""Removes safeguards, to prove that the suite notices."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

from echomq.features.queue_clients import advance_aio
from echomq.protocol import scripts
from echomq.protocol.workflows.calls import deliver


def remove_lua_fencing() -> None:
    """Make this process send completion scripts that accept any token."""
    _edit_script("lib/complete_jobs.lua", "claims[i], token)", "claims[i], row.attempts)")


def remove_claim_ids() -> None:
    """Make this process send scripts that only compare the number of a token."""
    check = "(claim and token == attempts .. ':' .. claim)"
    _edit_script("lib/check_token.lua", check, "string.match(token, '^%d+') == attempts")


def remove_deduplication() -> None:
    """Make this process deliver workflow instructions a second time, as a slow pump does, and apply them again."""
    _edit_script("deliver.lua", "check_instruction_keys(base_key)", "seen = 0")
    sent: list[Any] = []
    sweep = advance_aio.AsyncFlowAdvancer.sweep

    def record(*arguments: Any) -> Any:
        sent.append(deliver(*arguments))
        return sent[-1]

    async def repeat_and_sweep(self: advance_aio.AsyncFlowAdvancer, checked_ms: int | None = None) -> int:
        while sent:
            await self._runner.run(sent.pop(0))
        return await sweep(self, checked_ms)

    patch.object(advance_aio, "deliver", record).start()
    advance_aio.AsyncFlowAdvancer.sweep = repeat_and_sweep  # type: ignore[method-assign]


def remove_fan_in() -> None:
    """Make this process enqueue a node as soon as one of its dependencies has finished."""
    _edit_script("lib/advance_workflow.lua", "math.max(node.left - 1, 0)", "0")


SABOTAGES: dict[str, Callable[[], None]] = {
    "fencing": remove_lua_fencing,
    "claim ids": remove_claim_ids,
    "deduplication": remove_deduplication,
    "fan-in": remove_fan_in,
}


def build_unfenced_module(directory: Path) -> str:
    """Compile a copy of the module that accepts any token, and return its path."""
    source = Path(__file__).parents[2] / "module"
    shutil.copytree(source / "src", directory / "src")
    shutil.copy(source / "Makefile", directory)
    rows = directory / "src" / "storage" / "rows.c"
    rows.write_text(_replace(rows.read_text(), "emq_equal(attempts, token)", "attempts != NULL"))
    subprocess.run(["make", "-s", "-C", str(directory), "CFLAGS=-O0", "HARDENING=", "emq.so"], check=True)
    return str(directory / "emq.so")


def _edit_script(path: str, check: str, replacement: str) -> None:
    read = scripts._read
    edited = _replace(read(path), check, replacement)
    scripts._read = lambda name: edited if name == path else read(name)  # type: ignore[assignment]
    scripts._parse.cache_clear()
    scripts.load_script.cache_clear()


def _replace(text: str, check: str, replacement: str) -> str:
    assert text.count(check) == 1, f"the check `{check}` has changed; update {__name__}"
    return text.replace(check, replacement)
