"""Sample calls, command builders and a C compiler wrapper for the native module's tests."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.ack.records import Retention
from echomq.protocol.call import Call
from tests.contract.samples import SAMPLES
from tests.support.connection import CommandPart
from tests.support.files import find_files

SOURCE_DIR = Path(__file__).parents[2] / "module" / "src"
SOURCES = find_files(SOURCE_DIR, "**/*.c")
POLICY_SOURCES = find_files(SOURCE_DIR, "util/*.c", "policy/*.c")
"""The sources that run without a server."""

UBSAN_FLAGS = ("-O1", "-Wall", "-Wextra", "-Werror", "-fsanitize=undefined,bounds", "-fno-sanitize-recover=all")
"""Unlike ASan, UBSan needs no preloading, so it works in libraries loaded through ctypes."""

RETENTION = Retention(receipt_ttl_ms=0, max_jobs=1, max_bytes=1, max_age_ms=1)

NATIVE_SAMPLES = [
    sample
    for sample in SAMPLES
    if sample.name.split()[0] in NATIVE_COMMANDS and sample.name not in ("enqueue tagged", "take", "take all")
]
"""The contract samples that run as native commands. Only the scripts enqueue tagged jobs and take jobs from lanes."""


def native_command(call: Call[object]) -> list[CommandPart]:
    """Return the `EMQ.*` command for a call."""
    return [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]


def compile_c(output: Path, *arguments: str | Path) -> str:
    """Compile against the module's headers and return the output path. Skips the test if there is no compiler."""
    compiler = shutil.which(os.environ.get("CC", "cc"))
    if compiler is None:
        pytest.skip("no C compiler")
    subprocess.run([compiler, "-std=c11", "-fPIC", f"-I{SOURCE_DIR}", "-o", output, *arguments], check=True)
    return str(output)
