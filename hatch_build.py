"""Build hook that adds the native module and the dashboard's browser libraries.

The module is compiled into the wheel as `echomq/_native/emq.so`. It is optional. If it cannot be compiled, the reason
is stored in the wheel for `echomq doctor`, because pip hides the output of a successful build. An editable install
writes `module/emq.so` instead.

The browser libraries are pinned in package-lock.json and downloaded into the source tree. The sdist contains them, so
only a build from a checkout needs the npm registry. Without them, the dashboard has no charts or live updates.

An sdist takes only the files that Git tracks, and released wheels are built from it. A wheel that is built directly
takes only source files, including new ones, so that a change can be tested before it is committed.

Environment variables:
    CC: The compiler. Defaults to the first of cc, gcc and clang.
    ECHOMQ_BUILD_MODULE: `no` skips the module; `require` fails the build if it cannot be compiled.
    ECHOMQ_BUILD_ASSETS: `no` skips the download; `require` fails the build if the libraries cannot be downloaded.
    NPM_CONFIG_REGISTRY: The URL of the npm registry. If npm is not installed, packages are downloaded from it directly.
"""

import base64
import hashlib
import http.client
import io
import json
import os
import platform
import shlex
import shutil
import subprocess
import sysconfig
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE_SUFFIXES = frozenset({".py", ".lua", ".typed", ".html", ".css", ".js", ".svg"})
"""The kinds of file that a wheel takes from src/."""

VENDOR = "src/echomq/dashboard/static/vendor"
LIBRARIES = {
    "htmx.org": {"dist/htmx.min.js": "htmx.min.js", "LICENSE": "htmx.LICENSE.txt"},
    "chart.js": {"dist/chart.umd.min.js": "chart.umd.min.js", "LICENSE.md": "chart.LICENSE.txt"},
    "@kurkle/color": {"LICENSE": "kurkle-color.LICENSE.txt"},  # bundled in chart.umd.min.js
}
"""The files to take from each npm package, and their names in `VENDOR`."""

RETRY_DELAYS_S = (1.0, 4.0)

_DOWNLOAD_TIMEOUT_S = 60
_STAMP = "versions.txt"
_DISABLED = "it was built with ECHOMQ_BUILD_MODULE=no"


class DownloadError(Exception):
    """An npm package could not be downloaded or does not match the lock file."""


class BuildHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the browser libraries to sdists and wheels, and the native module to wheels."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Create the files that are not in version control and add them to the build."""
        self._add_libraries()
        if self.target_name == "wheel":
            self._add_module(version, build_data)
        if version != "editable":
            self._select_files()

    def _select_files(self) -> None:
        """Narrow the directories in pyproject.toml to a list of files, so that a stray `.env` is not published."""
        root = Path(self.root)
        paths = {Path(file.path) for file in self.build_config.builder.recurse_selected_project_files()}
        if self.target_name == "wheel":
            paths = {path for path in paths if path.suffix in SOURCE_SUFFIXES}
        elif (root / ".git").exists():  # Otherwise this is already an export, such as an unpacked sdist.
            paths &= _tracked_files(root)
        paths.update(_library_files(root))
        selected = self.build_config.only_include
        selected.clear()
        selected.update({str(path): str(path.relative_to(root)) for path in sorted(paths)})

    def _add_libraries(self) -> None:
        mode = os.environ.get("ECHOMQ_BUILD_ASSETS", "").lower()
        if mode == "no":
            return
        try:
            install_libraries(Path(self.root))
        except DownloadError as error:
            if mode == "require":
                raise
            self.app.display_warning(f"Building echomq without the dashboard's charts and live updates: {error}")

    def _add_module(self, version: str, build_data: dict[str, Any]) -> None:
        mode = os.environ.get("ECHOMQ_BUILD_MODULE", "").lower()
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
        build_data["tag"] = "py3-none-" + sysconfig.get_platform().replace("-", "_").replace(".", "_")


def _tracked_files(root: Path) -> set[Path]:
    # In a container, the checkout often belongs to another user. It is trusted, since this file is part of it.
    command = ["git", "-c", f"safe.directory={root.as_posix()}", "ls-files", "-z"]
    try:
        names = subprocess.check_output(command, cwd=root)
    except (OSError, subprocess.CalledProcessError) as error:
        raise RuntimeError(f"an sdist holds only tracked files, so `git ls-files` must work: {error}") from error
    return {root / name for name in os.fsdecode(names).split("\0")}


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
    command = [*compiler, *_flags(sources.parent / "Makefile"), f"-I{sources}", "-o", str(temporary), *files]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        return f"compilation with {compiler[0]} failed: {result.stderr.strip()[:2000]}"
    temporary.replace(target)  # never overwrite in place: a running server may have the file mapped
    return None


def _flags(makefile: Path) -> list[str]:
    """Return the Makefile's flags, without warnings: a newer compiler's warnings must not break an install."""
    lines = (line.partition(" = ") for line in makefile.read_text("utf-8").splitlines())
    flags = {name: value.split() for name, _, value in lines}
    return ["-O2", "-shared", *flags["REQUIRED"], *flags["HARDENING"], *flags.get(f"HARDENING_{platform.system()}", [])]


def _compiler() -> list[str] | None:
    configured = shlex.split(os.environ.get("CC", ""))
    if configured:
        return configured if shutil.which(configured[0]) else None
    return next(([name] for name in ("cc", "gcc", "clang") if shutil.which(name)), None)


def install_libraries(root: Path) -> None:
    """Write the browser libraries and their licenses to `VENDOR`, unless the locked versions are already there."""
    vendor = root / VENDOR
    stamp = vendor / _STAMP
    versions = "".join(f"{name} {' '.join(_locked(root, name))}\n" for name in LIBRARIES)
    if all(path.is_file() for path in _library_files(root)) and stamp.read_text("utf-8") == versions:
        return
    contents = {
        target: read_package_file(root, name, source)
        for name, files in LIBRARIES.items()
        for source, target in files.items()
    }
    shutil.rmtree(vendor, ignore_errors=True)
    vendor.mkdir(parents=True)
    for target, content in contents.items():
        (vendor / target).write_bytes(content)
    stamp.write_text(versions, "utf-8")


def _library_files(root: Path) -> list[Path]:
    names = [name for files in LIBRARIES.values() for name in files.values()]
    return [root / VENDOR / name for name in (_STAMP, *names)]


def read_package_file(root: Path, name: str, path: str) -> bytes:
    """Return one file of a locked npm package. The package is downloaded once and kept in `.cache/npm`."""
    version, integrity = _locked(root, name)
    cached = root / ".cache" / "npm" / f"{name.replace('/', '-')}-{version}.tgz"
    tarball = cached.read_bytes() if cached.is_file() else b""
    if _integrity(tarball) != integrity:
        tarball = _download(name, version)
        if _integrity(tarball) != integrity:
            raise DownloadError(f"{name} {version} does not match the integrity hash in package-lock.json")
        cached.parent.mkdir(parents=True, exist_ok=True)
        cached.write_bytes(tarball)
    with tarfile.open(fileobj=io.BytesIO(tarball)) as archive:
        member = f"package/{path}"
        file = archive.extractfile(member) if member in archive.getnames() else None
        if file is None:
            raise DownloadError(f"{name} {version} has no file {path}; update LIBRARIES in hatch_build.py")
        return file.read()


def _locked(root: Path, name: str) -> tuple[str, str]:
    """Return the version and the integrity hash of a package."""
    entry = json.loads((root / "package-lock.json").read_bytes())["packages"][f"node_modules/{name}"]
    return entry["version"], entry["integrity"]


def _integrity(content: bytes) -> str:
    return "sha512-" + base64.b64encode(hashlib.sha512(content).digest()).decode()


def _download(name: str, version: str) -> bytes:
    delays = iter(RETRY_DELAYS_S)
    while True:
        try:
            return _download_once(name, version)
        except (OSError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()  # It holds the open response.
            if (delay := next(delays, None)) is None:
                raise DownloadError(f"cannot download {name} {version}: {error}") from error
            time.sleep(delay)


def _download_once(name: str, version: str) -> bytes:
    # npm is preferred because it applies the user's mirror, proxy and credentials from .npmrc.
    if npm := shutil.which("npm"):
        with tempfile.TemporaryDirectory() as directory:
            command = [npm, "pack", f"{name}@{version}", "--fetch-retries=0", "--loglevel=error"]
            result = subprocess.run(
                command, cwd=directory, capture_output=True, text=True, timeout=_DOWNLOAD_TIMEOUT_S, check=False
            )
            if result.returncode:
                raise OSError(result.stderr.strip()[:500])
            return next(Path(directory).glob("*.tgz")).read_bytes()
    registry = os.environ.get("NPM_CONFIG_REGISTRY") or os.environ.get("npm_config_registry", "")  # noqa: SIM112
    if not registry.startswith(("https://", "http://")):
        raise DownloadError(f"cannot download {name}: install npm, or set NPM_CONFIG_REGISTRY to the registry's URL")
    url = f"{registry.rstrip('/')}/{name}/-/{name.rpartition('/')[2]}-{version}.tgz"
    with urllib.request.urlopen(url, timeout=_DOWNLOAD_TIMEOUT_S) as response:  # noqa: S310 - the scheme is checked
        return bytes(response.read())
