"""Fuzzes the module by libFuzzer, which is guided by coverage, inside a real server under the sanitizers.

fuzz_guided.c says what an input means and what a finding is. `make fuzz` runs it; without clang and its libFuzzer it is
left out. Inputs that reached something new stay in build/fuzz/corpus, and the next run goes on from them. That of a
finding is written to build/fuzz, and `--again FILE` runs it alone. Other flags are libFuzzer's (`-seed=1`).
"""

import argparse
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

from tests.fuzz.server import fuzz_server
from tests.support.connection import RawConnection

__all__ = ["main"]

_ROOT = Path(__file__).parents[2]
_KEPT = _ROOT / "build" / "fuzz"
_SEEDS = 500
_INPUT_BYTES = 576
_FLAGS = (f"-max_len={_INPUT_BYTES}", "-len_control=0", "-timeout=30", "-detect_leaks=0", "-print_funcs=0")


def main(arguments: list[str]) -> int:
    """Return 1 after a finding, else 0."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("--again", type=Path)
    options, flags = parser.parse_known_args(arguments)
    fuzzer, asan = _runtime("fuzzer_no_main", "a"), _runtime("asan", "so")
    if fuzzer is None or asan is None or _library("libstdc++.so") is None:
        print("There is no clang with libFuzzer here: the fuzzer that is guided by coverage is left out.")
        return 0
    subprocess.run(["make", "-s", "-C", str(_ROOT / "module"), "guided", f"LIBFUZZER={fuzzer}"], check=True)
    _sow(_KEPT / "corpus")
    seconds = max(options.seconds, 1)  # to libFuzzer 0 is for ever
    inputs = (options.again or _KEPT / "corpus").resolve()
    code, said = _run(asan, [*_FLAGS, f"-max_total_time={seconds}", f"-artifact_prefix={_KEPT}/", *flags, str(inputs)])
    print("\n".join(line for line in said.splitlines() if not line.startswith(("#", '"')) or "DONE" in line))
    return 0 if code == 0 else 1


def _sow(corpus: Path) -> None:
    """Begin with programs of dice: what libFuzzer grows from nothing is mostly one byte again and again."""
    corpus.mkdir(parents=True, exist_ok=True)
    for number in range(_SEEDS):
        (corpus / f"seed-{number}").write_bytes(Random(number).randbytes(_INPUT_BYTES))


def _runtime(name: str, ending: str) -> str | None:
    """Return the path of a library of clang's own, which are named in one of two ways."""
    return _library(f"libclang_rt.{name}-{platform.machine()}.{ending}") or _library(f"libclang_rt.{name}.{ending}")


def _library(name: str) -> str | None:
    if shutil.which("clang") is None:
        return None
    path = subprocess.run(["clang", f"-print-file-name={name}"], check=False, capture_output=True, text=True).stdout
    return path.strip() if Path(path).is_absolute() else None


def _run(asan: str, flags: list[str]) -> tuple[int, str]:
    """Return how the server ended, and what was said: after a finding also the end of its log."""
    settings = ("--port", "0", "--loadmodule", str(_ROOT / "module" / "emq-guided.so"), "--crash-log-enabled", "no")
    with tempfile.TemporaryDirectory(prefix="emq-") as directory:
        home = Path(directory, "m")
        with fuzz_server(home, *settings, sanitized=True, asan=asan) as (path, process), RawConnection(path) as wire:
            wire.send([["FUZZ", *flags]])
            code = process.wait()
        log = (home / "log").read_text(errors="replace")[-1000:] if code else ""
        return code, (home / "spoken").read_text(errors="replace") + log


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
