"""The projects in `examples/` import only what `docs/reference/api/public.txt` lists."""

import ast
from collections.abc import Iterator

import pytest

from tools.public_api import MODULES, ROOT, exports


def internal_imports(source: str) -> list[str]:
    public = {*MODULES, *(f"{module}.{name}" for module in MODULES for name in exports(module))}
    return [name for name in imported_names(source) if name.partition(".")[0] == "echomq" and name not in public]


def imported_names(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_examples_import_only_public_names() -> None:
    paths = list(ROOT.glob("examples/**/*.py"))

    assert paths
    assert [(path, name) for path in paths for name in internal_imports(path.read_text("utf-8"))] == []


@pytest.mark.parametrize("source", ["import echomq.app", "from echomq.app import EchoMQ", "from echomq import _utils"])
def test_detects_internal_import(source: str) -> None:
    assert internal_imports(source)
