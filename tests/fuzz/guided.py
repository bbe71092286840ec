"""Run libFuzzer on the module inside a real server. Skipped if clang with libFuzzer is not installed.

guided.c defines the input format and the checks. The corpus persists in build/fuzz/corpus. A failing input is saved in
build/fuzz and can be rerun with `--replay FILE`. Other flags, such as `-seed=1`, are passed to libFuzzer.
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
_OUTPUT_DIR = _ROOT / "build" / "fuzz"
_SEEDS = 500
_INPUT_BYTES = 576
_FLAGS = (f"-max_len={_INPUT_BYTES}", "-len_control=0", "-timeout=30", "-detect_leaks=0", "-print_funcs=0")


def main(arguments: list[str]) -> int:
    """Run the fuzzer and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("--replay", type=Path)
    options, flags = parser.parse_known_args(arguments)
    fuzzer, asan = _runtime("fuzzer_no_main", "a"), _runtime("asan", "so")
    if fuzzer is None or asan is None or _library("libstdc++.so") is None:
        print("Skipping coverage-guided fuzzing: clang with libFuzzer is not installed.")
        return 0
    subprocess.run(["make", "-s", "-C", str(_ROOT / "module"), "guided", f"LIBFUZZER={fuzzer}"], check=True)
    _seed_corpus(_OUTPUT_DIR / "corpus")
    seconds = max(options.seconds, 1)  # libFuzzer treats 0 as unlimited
    inputs = (options.replay or _OUTPUT_DIR / "corpus").resolve()
    code, output = _run(
        asan, [*_FLAGS, f"-max_total_time={seconds}", f"-artifact_prefix={_OUTPUT_DIR}/", *flags, str(inputs)]
    )
    print("\n".join(line for line in output.splitlines() if not line.startswith(("#", '"')) or "DONE" in line))
    return 0 if code == 0 else 1


def _seed_corpus(corpus: Path) -> None:
    """Seed with random bytes. From an empty corpus, libFuzzer mostly generates runs of one byte."""
    corpus.mkdir(parents=True, exist_ok=True)
    for number in range(_SEEDS):
        (corpus / f"seed-{number}").write_bytes(Random(number).randbytes(_INPUT_BYTES))


def _runtime(name: str, extension: str) -> str | None:
    """Locate a clang runtime library under either of its naming schemes."""
    return _library(f"libclang_rt.{name}-{platform.machine()}.{extension}") or _library(
        f"libclang_rt.{name}.{extension}"
    )


def _library(name: str) -> str | None:
    if shutil.which("clang") is None:
        return None
    path = subprocess.run(["clang", f"-print-file-name={name}"], check=False, capture_output=True, text=True).stdout
    return path.strip() if Path(path).is_absolute() else None


def _run(asan: str, flags: list[str]) -> tuple[int, str]:
    """Return the server's exit code and output, plus the end of its log on failure."""
    settings = ("--port", "0", "--loadmodule", str(_ROOT / "module" / "emq-guided.so"), "--crash-log-enabled", "no")
    with tempfile.TemporaryDirectory(prefix="emq-") as directory:
        server_dir = Path(directory, "server")
        with (
            fuzz_server(server_dir, *settings, sanitized=True, asan=asan) as (path, process),
            RawConnection(path) as connection,
        ):
            connection.send([["FUZZ", *flags]])
            code = process.wait()
        log = (server_dir / "log").read_text(errors="replace")[-1000:] if code else ""
        return code, (server_dir / "output").read_text(errors="replace") + log


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
