"""Compiles the module into the wheel, as echomq/_native/emq.so, when there is a C compiler.

Without one the wheel is built without it, says so, and everything works through the scripts. The reason stands in the
wheel, as echomq/_native/why_not.txt, since pip shows nothing of a build that succeeds. The compiler is `$CC`, or the
first of cc, gcc and clang. `ECHOMQ_BUILD_MODULE` decides otherwise: `no` leaves the module out, `require` lets the
build fail where it cannot be compiled. An editable install compiles it to module/emq.so.

The pages of docs/ go into the wheel too, as echomq/_docs.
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
"""Those of module/Makefile, without its warnings: what a compiler of tomorrow warns of is no reason to have none."""

_LEFT_OUT = "it was left out when it was built, since ECHOMQ_BUILD_MODULE was no"


class ModuleHook(BuildHookInterface):  # type: ignore[type-arg]  # hatchling gives the parameter no name
    """The build hook of wheels."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, and add what was compiled to the wheel."""
        wish = os.environ.get("ECHOMQ_BUILD_MODULE", "").lower()
        if self.target_name != "wheel":
            return
        root, is_editable = Path(self.root), version == "editable"
        if not is_editable and (root / "docs").is_dir():
            build_data["force_include"][str(root / "docs")] = "echomq/_docs"  # for `echomq docs`
        target = root / ("module/emq.so" if is_editable else "build/emq.so")
        reason = target.with_name("why_not.txt")
        reason.unlink(missing_ok=True)
        trouble = _LEFT_OUT if wish == "no" else compile_module(root / "module" / "src", target)
        if trouble is not None:
            if wish == "require":
                raise RuntimeError(f"the module cannot be built: {trouble}")
            self.app.display_warning(f"echomq is built without its module, so all goes by scripts: {trouble}")
            reason.parent.mkdir(parents=True, exist_ok=True)
            reason.write_text(first_lines(trouble), "utf-8")
        if is_editable:
            return
        if trouble is not None:
            build_data["force_include"][str(reason)] = "echomq/_native/why_not.txt"
            return
        build_data["force_include"][str(target)] = "echomq/_native/emq.so"
        build_data["pure_python"] = False
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        build_data["tag"] = f"py3-none-{platform}"


def first_lines(trouble: str) -> str:
    """Return a reason in one line: of a compiler's many lines the first that tells of an error."""
    what, _, lines = trouble.partition(": ")
    told = [line.strip() for line in lines.splitlines() if line.strip()]
    error = next((line for line in told if "error" in line.lower()), told[0] if told else "")
    return f"{what}: {error[:300]}" if error else what


def compile_module(sources: Path, target: Path) -> str | None:
    """Compile all C files of a directory into one shared object. Return why it cannot be done, or None."""
    compiler = _compiler()
    if os.name != "posix":
        return "servers that load modules do not run on this system"
    if compiler is None:
        return "no C compiler was there when it was built (cc, gcc, clang, or the one that CC names)"
    files = sorted(str(path) for path in sources.rglob("*.c"))
    if not files:
        return f"its sources were not in {sources} when it was built"
    target.parent.mkdir(parents=True, exist_ok=True)
    fresh = target.with_name(f"{target.name}.{os.getpid()}")
    done = subprocess.run(
        [*compiler, *FLAGS, f"-I{sources}", "-o", str(fresh), *files], capture_output=True, text=True, check=False
    )
    if done.returncode:
        return f"the C compiler {compiler[0]} failed when it was built: {done.stderr.strip()[:2000]}"
    fresh.replace(target)  # a server may have the old one loaded: its pages must not change under it
    return None


def _compiler() -> list[str] | None:
    named = shlex.split(os.environ.get("CC", ""))
    if named:
        return named if shutil.which(named[0]) else None
    return next(([name] for name in ("cc", "gcc", "clang") if shutil.which(name)), None)
