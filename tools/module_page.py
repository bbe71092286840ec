"""Update the generated sections of the native module's reference.

A generated section is enclosed in `<!-- name: source -->` and `<!-- end -->`. The command list is derived from
module/src/module.c. The performance tables come from the benchmarks.
"""

import argparse
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
REFERENCE: Final = ROOT / "docs" / "reference" / "module.md"

TRANSITIONS: Final = (
    *((name, 1) for name in ("enqueue", "claim", "take")),
    *((name, 100) for name in ("enqueue_many", "take")),
)
"""The rows of the per-transition table, as (name, jobs per call)."""

_COMMAND_ENTRY: Final = re.compile(r'X\("(EMQ\.\w+)",(.*?"\s*)\)(?=\s*(?:X\(|$))', re.DOTALL)
_BENCH_TITLE: Final = re.compile(r"^µs per job: (.+?)  .*script +module", re.MULTILINE)
_BENCH_ROW: Final = re.compile(r"^(\w+) +(\d+) per call +([\d.]+) +([\d.]+) +[\d.]+ +([\d.]+) +([\d.]+)$", re.MULTILINE)

Costs = dict[tuple[str, int], tuple[float, ...]]
"""Microseconds per job by (name, jobs per call): Lua, module, Lua total and module total."""


class Command(NamedTuple):
    """An entry of the module's command table."""

    name: str
    usage: str
    summary: str


def read_commands() -> list[Command]:
    """Parse the command table in module.c."""
    source = (ROOT / "module" / "src" / "module.c").read_text(encoding="utf-8")
    table = source.partition("#define EMQ_COMMANDS(X)")[2].partition("\n\n")[0].replace("\\\n", "\n")
    commands = []
    for name, fields in _COMMAND_ENTRY.findall(table.strip()):
        keys, arguments, summary = re.findall(r'"([^"]*)"', fields)[-3:]
        required_keys = re.sub(r"[\[\]]", "", keys)  # keys are optional only in Lua
        commands.append(Command(name, f"{required_keys} {arguments}", summary))
    return commands


def update_reference(page: str) -> str:
    """Return the reference with the current command list."""
    rows = [(f"`{name} {usage}`", summary) for name, usage, summary in read_commands()]
    return _replace_section(page, "commands", _table(["Command", "Description"], rows, align="---"))


def update_measurements(page: str) -> str:
    """Run the benchmarks and return the reference with their results."""
    machine = f"{os.cpu_count()} cores ({platform.machine()}) at a load average of {os.getloadavg()[0]:.1f}"
    costs = parse_costs(_run("bench/transitions.py"))
    sections = {
        "transitions": _transitions_table(costs["flat"]),
        "machine": f"Measured on {machine}.",
    }
    for name, text in sections.items():
        page = _replace_section(page, name, text)
    return page


def parse_costs(output: str) -> dict[str, Costs]:
    """Parse the output of bench/transitions.py into costs by server setup."""
    parts = _BENCH_TITLE.split(output)[1:]
    return {
        setup: {(name, int(size)): tuple(map(float, values)) for name, size, *values in _BENCH_ROW.findall(text)}
        for setup, text in zip(parts[::2], parts[1::2], strict=True)
    }


def _transitions_table(costs: Costs) -> str:
    rows = []
    for name, size in TRANSITIONS:
        lua, module, *_ = costs[name, size]
        rows.append((name, str(size), f"{lua:.1f}", f"{module:.1f}", f"{lua / module:.1f}"))
    return _table(["Transition", "Jobs per call", "Lua", "Module", "Ratio"], rows)


def _table(header: list[str], rows: Iterable[tuple[str, ...]], *, align: str = "--:") -> str:
    rule = ["---", *[align] * (len(header) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [header, rule, *rows])


def _replace_section(page: str, name: str, text: str) -> str:
    pattern = re.compile(rf"(<!-- {name}: [^>]*-->\n).*?(<!-- end -->\n)", re.DOTALL)
    page, count = pattern.subn(lambda match: f"{match[1]}{text}\n{match[2]}", page)
    if count != 1:
        raise ValueError(f"expected one generated section named {name!r}, found {count}")
    return page


def _run(*command: str) -> str:
    return subprocess.run([sys.executable, *command], cwd=ROOT, check=True, capture_output=True, text=True).stdout


def main() -> int:
    """Update or check the page, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="exit with 1 if the page is out of date")
    mode.add_argument("--measure", action="store_true", help="also rerun the benchmarks (a few minutes)")
    options = parser.parse_args()
    page = REFERENCE.read_text(encoding="utf-8")
    if not options.check:
        REFERENCE.write_text(update_reference(page), encoding="utf-8")
    elif update_reference(page) != page:
        sys.stderr.write(f"{REFERENCE.relative_to(ROOT)} is out of date; run python tools/module_page.py\n")
        return 1
    if options.measure:
        REFERENCE.write_text(update_measurements(REFERENCE.read_text(encoding="utf-8")), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
