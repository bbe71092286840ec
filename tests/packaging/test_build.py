"""Wheel builds with a working, broken or missing C compiler."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.servers import built_module

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SO = "echomq/_native/emq.so"
BUILD_FAILURE_FILE = "echomq/_native/why_not.txt"
PARTS = ("src", "module", "pyproject.toml", "hatch_build.py", "package-lock.json", "README.md", "LICENSE")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the sources, so that builds do not touch the checkout."""
    tree = tmp_path / "tree"
    tree.mkdir()
    for part in PARTS:
        if (ROOT / part).is_dir():
            shutil.copytree(ROOT / part, tree / part, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        else:
            shutil.copy(ROOT / part, tree / part)
    return tree


def build(tree: Path, **env: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(tree / "out"), str(tree)]
    inherited = {name: text for name, text in os.environ.items() if name not in ("CC", "ECHOMQ_BUILD_MODULE")}
    env = {**inherited, "ECHOMQ_BUILD_ASSETS": "no", **env}
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)


def wheel(tree: Path) -> tuple[str, list[str]]:
    [path] = (tree / "out").glob("*.whl")
    with zipfile.ZipFile(path) as archive:
        return path.name, archive.namelist()


def recorded_reason(tree: Path) -> str:
    [path] = (tree / "out").glob("*.whl")
    with zipfile.ZipFile(path) as archive:
        return archive.read(BUILD_FAILURE_FILE).decode()


def assert_hardened(path: str) -> None:
    elf = subprocess.check_output(["readelf", "--wide", "--segments", "--dynamic", "--dyn-syms", path], text=True)
    assert "GNU_RELRO" in elf
    assert "BIND_NOW" in elf
    assert "__stack_chk_fail" in elf
    assert re.search(r"GNU_STACK.* RW ", elf)


def test_builds_pure_wheel_without_compiler(tree: Path) -> None:
    result = build(tree, CC="/nonexistent")
    assert result.returncode == 0, result.stderr
    assert "without the native module" in result.stdout + result.stderr
    name, contents = wheel(tree)
    assert name.endswith("-py3-none-any.whl")
    assert SO not in contents
    assert "no C compiler" in recorded_reason(tree)


def test_cli_reports_first_compiler_error(tree: Path) -> None:
    compiler = tree / "broken-cc"
    compiler.write_text(
        "#!/bin/sh\necho 'emq.c: in function x:' >&2; echo 'emq.c:7: error: no such header' >&2; exit 1\n"
    )
    compiler.chmod(0o755)

    assert build(tree, CC=str(compiler)).returncode == 0
    reason = f"compilation with {compiler} failed: emq.c:7: error: no such header"
    assert recorded_reason(tree) == reason

    result = build(tree, CC=str(compiler), ECHOMQ_BUILD_MODULE="require")
    assert result.returncode != 0
    assert "no such header" in result.stdout + result.stderr

    [path] = (tree / "out").glob("*.whl")
    with zipfile.ZipFile(path) as archive:
        archive.extractall(tree / "installed")
    cli = subprocess.run(
        [sys.executable, "-m", "echomq", "module", "path"],
        env={**os.environ, "PYTHONPATH": str(tree / "installed")},
        cwd=tree / "installed",
        capture_output=True,
        text=True,
        check=False,
    )
    assert cli.returncode == 3
    assert reason in cli.stderr


def test_module_can_be_required_or_disabled(tree: Path) -> None:
    result = build(tree, CC="/nonexistent", ECHOMQ_BUILD_MODULE="require")
    assert result.returncode != 0
    assert "the module cannot be built" in result.stdout + result.stderr
    assert build(tree, ECHOMQ_BUILD_MODULE="no").returncode == 0
    assert SO not in wheel(tree)[1]
    assert "ECHOMQ_BUILD_MODULE=no" in recorded_reason(tree)


def test_builds_platform_wheel_with_module(tree: Path) -> None:
    if built_module() is None:
        pytest.skip("the native module needs a C compiler")
    result = build(tree, ECHOMQ_BUILD_MODULE="require")
    assert result.returncode == 0, result.stderr
    name, contents = wheel(tree)
    assert "-py3-none-" in name
    assert not name.endswith("-any.whl")
    assert SO in contents
    assert BUILD_FAILURE_FILE not in contents
    if sys.platform == "linux":
        with zipfile.ZipFile(tree / "out" / name) as archive:
            assert_hardened(archive.extract(SO, tree / "installed"))


@pytest.mark.skipif(sys.platform != "linux", reason="reads an ELF file")
def test_make_builds_hardened_module(module: str) -> None:
    assert_hardened(module)
