"""Build hook that compiles the native module into the wheel as `echomq/_native/emq.so`.

The module is optional. If it cannot be compiled, the reason is stored in the wheel for `echomq doctor`, because pip
hides the output of a successful build. An editable install writes `module/emq.so` instead.

Environment variables:
    CC: The compiler. Defaults to the first of cc, gcc and clang.
    ECHOMQ_BUILD_MODULE: `no` skips the module; `require` fails the build if it cannot be compiled.
"""

import os
import shlex
import shutil
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FLAGS = ("-std=c11", "-O2", "-fPIC", "-fvisibility=hidden", "-shared")
"""The flags of module/Makefile, without warnings: a newer compiler's warnings must not break an install."""

_DISABLED = "it was built with ECHOMQ_BUILD_MODULE=no"


class ModuleHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the native module to wheels."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the module and add it to the wheel."""
        mode = os.environ.get("ECHOMQ_BUILD_MODULE", "").lower()
        if self.target_name != "wheel":
            return
        root, is_editable = Path(self.root), version == "editable"
        target = root / ("module/emq.so" if is_editable else "build/emq.so")
        reason = target.with_name("why_not.txt")
        reason.unlink(missing_ok=True)
        failure = _DISABLED if mode == "no" else compile_module(root / "module" / "src", target)
        if failure is not None:
            if mode == "require":
                raise RuntimeError(f"the module cannot be built: {failure}")
            self.app.display_warning(f"Building echomq without the native module: {failure}")
            reason.parent.mkdir(parents=True, exist_ok=True)
            reason.write_text(summarize_failure(failure), "utf-8")
        if is_editable:
            return
        if failure is not None:
            build_data["force_include"][str(reason)] = "echomq/_native/why_not.txt"
            return
        build_data["force_include"][str(target)] = "echomq/_native/emq.so"
        build_data["pure_python"] = False
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        build_data["tag"] = f"py3-none-{platform}"


def summarize_failure(failure: str) -> str:
    """Reduce compiler output to its first error line."""
    summary, _, lines = failure.partition(": ")
    messages = [line.strip() for line in lines.splitlines() if line.strip()]
    error = next((line for line in messages if "error" in line.lower()), messages[0] if messages else "")
    return f"{summary}: {error[:300]}" if error else summary


def compile_module(sources: Path, target: Path) -> str | None:
    """Compile all C files under `sources` into a shared object. Return an error message on failure."""
    compiler = _compiler()
    if os.name != "posix":
        return "server modules are not supported on this platform"
    if compiler is None:
        return "no C compiler was found at build time (tried $CC, cc, gcc and clang)"
    files = sorted(str(path) for path in sources.rglob("*.c"))
    if not files:
        return f"no C sources were found in {sources}"
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_name(f"{target.name}.{os.getpid()}")
    result = subprocess.run(
        [*compiler, *FLAGS, f"-I{sources}", "-o", str(temporary), *files], capture_output=True, text=True, check=False
    )
    if result.returncode:
        return f"compilation with {compiler[0]} failed: {result.stderr.strip()[:2000]}"
    temporary.replace(target)  # never overwrite in place: a running server may have the file mapped
    return None


def _compiler() -> list[str] | None:
    configured = shlex.split(os.environ.get("CC", ""))
    if configured:
        return configured if shutil.which(configured[0]) else None
    return next(([name] for name in ("cc", "gcc", "clang") if shutil.which(name)), None)
