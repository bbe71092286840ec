"""Downloading the dashboard's browser libraries, from a local registry."""

import base64
import hashlib
import io
import json
import shutil
import subprocess
import tarfile
import threading
import zipfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

import hatch_build
from hatch_build import LIBRARIES, VENDOR, DownloadError, install_libraries

GIT = shutil.which("git")
ROOT = Path(__file__).parents[2]
FILES = {"versions.txt", *(target for files in LIBRARIES.values() for target in files.values())}


class Registry(HTTPServer):
    """Serves a made-up tarball for each library, and writes the matching lock file."""

    def __init__(self, tree: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.tree = tree
        self.tarballs: dict[str, bytes] = {}
        self.requests = 0
        self.failures = 0

    def publish(self, version: str) -> None:
        packages = {}
        for name, files in LIBRARIES.items():
            buffer = io.BytesIO()
            with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
                for path in (*files, "dist/unused.js", "../../escape.js"):
                    member = tarfile.TarInfo(f"package/{path}")
                    member.size = len(version)
                    archive.addfile(member, io.BytesIO(version.encode()))
            self.tarballs[f"/{name}/-/{name.split('/')[-1]}-{version}.tgz"] = buffer.getvalue()
            digest = base64.b64encode(hashlib.sha512(buffer.getvalue()).digest()).decode()
            packages[f"node_modules/{name}"] = {"version": version, "integrity": f"sha512-{digest}"}
        (self.tree / "package-lock.json").write_text(json.dumps({"packages": packages}))


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        self.server.requests += 1
        if self.server.requests <= self.server.failures:
            self.send_error(503)
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.server.tarballs[self.path])


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """The build configuration, with an empty package."""
    tree = tmp_path / "tree"
    (tree / "src/echomq/_utils").mkdir(parents=True)
    (tree / "src/echomq/__init__.py").touch()
    shutil.copy(ROOT / "src/echomq/_utils/version.py", tree / "src/echomq/_utils")
    for name in (".gitignore", "pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tree)
    return tree


@pytest.fixture(autouse=True)
def registry(tree: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Registry]:
    with Registry(tree) as server:
        server.publish("1.0.0")
        monkeypatch.setenv("PATH", str(tree / "bin"))  # Hides npm.
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("NPM_CONFIG_REGISTRY", f"http://127.0.0.1:{server.server_port}/")
        monkeypatch.setenv("ECHOMQ_BUILD_MODULE", "no")
        monkeypatch.setenv("ECHOMQ_BUILD_ASSETS", "require")
        monkeypatch.setattr(hatch_build, "RETRY_DELAYS_S", (0, 0))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def libraries_in_wheel(tree: Path) -> set[str]:
    [path] = WheelBuilder(str(tree)).build(versions=["standard"])
    with zipfile.ZipFile(path) as wheel:
        return {Path(name).name for name in wheel.namelist() if name.startswith("echomq/dashboard/static/vendor/")}


def test_lock_file_matches_manifest() -> None:
    manifest = json.loads((ROOT / "package.json").read_text())
    locked = json.loads((ROOT / "package-lock.json").read_text())["packages"]
    for name, version in (manifest["dependencies"] | manifest["devDependencies"]).items():
        assert locked[f"node_modules/{name}"]["version"] == version
    shipped = {path.removeprefix("node_modules/") for path, entry in locked.items() if path and not entry.get("dev")}
    assert shipped == set(LIBRARIES)
    assert not [path for path, entry in locked.items() if "resolved" in entry]  # The URL of someone's mirror.


def test_wheel_built_from_sdist_needs_no_registry(tree: Path, tmp_path: Path, registry: Registry) -> None:
    [path] = SdistBuilder(str(tree)).build()
    with tarfile.open(path) as sdist:
        sdist.extractall(tmp_path / "unpacked", filter="data")
    [unpacked] = (tmp_path / "unpacked").iterdir()
    assert registry.requests == len(LIBRARIES)

    assert libraries_in_wheel(unpacked) == FILES
    assert registry.requests == len(LIBRARIES)


def test_stray_files_are_not_packed(tree: Path) -> None:
    if GIT is None:
        pytest.skip("needs Git")
    for directory in ("bin", "examples"):
        (tree / directory).mkdir()
    (tree / "bin/git").symlink_to(GIT)
    (tree / "examples/café [1].py").touch()
    for arguments in (["init", "--quiet"], ["add", "."]):
        subprocess.run([GIT, *arguments], cwd=tree, env={}, check=True)
    install_libraries(tree)
    strays = {".env", ".env.production", "credentials.json", "id_rsa"}
    for directory in ("examples", "src/echomq", VENDOR):
        for name in (*strays, "new.py"):
            (tree / directory / name).touch()

    [path] = SdistBuilder(str(tree)).build()
    with tarfile.open(path) as sdist:
        packed = {Path(name).name for name in sdist.getnames()}
    assert packed >= {"café [1].py", "__init__.py", *FILES}
    assert not packed & {*strays, "new.py"}

    [path] = WheelBuilder(str(tree)).build(versions=["standard"])
    with zipfile.ZipFile(path) as wheel:
        packed = {Path(name).name for name in wheel.namelist() if name.startswith("echomq/")}
    assert packed == {"__init__.py", "version.py", "new.py", "why_not.txt", *FILES}


def test_sdist_is_refused_if_tracked_files_are_unknown(tree: Path) -> None:
    (tree / ".git").mkdir()
    with pytest.raises(RuntimeError, match="git ls-files"):
        list(SdistBuilder(str(tree)).build())
    assert libraries_in_wheel(tree) == FILES


def test_failed_download_only_warns_unless_required(
    tree: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("NPM_CONFIG_REGISTRY", "file:///")
    with pytest.raises(Exception, match="cannot download"):  # The builder imports its own copy of the hook.
        libraries_in_wheel(tree)

    monkeypatch.delenv("ECHOMQ_BUILD_ASSETS")
    assert libraries_in_wheel(tree) == set()
    assert "NPM_CONFIG_REGISTRY" in "".join(capsys.readouterr())


def test_rejects_tarball_with_wrong_hash(tree: Path, registry: Registry) -> None:
    registry.tarballs[list(registry.tarballs)[-1]] += b"\0"
    with pytest.raises(DownloadError, match="integrity"):
        install_libraries(tree)
    assert not (tree / VENDOR).exists()


def test_retries_twice(tree: Path, registry: Registry) -> None:
    registry.failures = 5
    with pytest.raises(DownloadError, match="503"):
        install_libraries(tree)
    assert registry.requests == 3

    install_libraries(tree)
    assert {path.name for path in (tree / VENDOR).iterdir()} == FILES


def test_restores_files_from_cache_unless_it_is_corrupt(tree: Path, registry: Registry) -> None:
    install_libraries(tree)
    (tree / VENDOR / "htmx.min.js").unlink()
    (tree / ".cache/npm/chart.js-1.0.0.tgz").write_bytes(b"truncated")

    install_libraries(tree)
    assert {path.name for path in (tree / VENDOR).iterdir()} == FILES
    assert registry.requests == len(LIBRARIES) + 1


def test_follows_changes_to_lock_file(tree: Path, registry: Registry) -> None:
    install_libraries(tree)
    registry.publish("2.0.0")
    install_libraries(tree)
    assert (tree / VENDOR / "htmx.min.js").read_text() == "2.0.0"


def test_prefers_installed_npm(tree: Path, registry: Registry) -> None:
    npm = tree / "bin/npm"
    npm.parent.mkdir()
    npm.write_text('#!/bin/sh\necho "npm was run with $1 $2" >&2; exit 1\n')
    npm.chmod(0o755)
    with pytest.raises(DownloadError, match=r"npm was run with pack htmx\.org@1\.0\.0"):
        install_libraries(tree)
    assert registry.requests == 0
