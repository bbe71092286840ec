"""Keeps the worker readable: an attempt's state has one owner, and components refer to each other directly."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import echomq
from tests.support.files import find_files

pytestmark = pytest.mark.slow

SOURCE = Path(echomq.__file__).parent
WORKER_PACKAGES = ("engine/worker", "features/task_processes", "supervisor")
MAX_CALLBACKS = 20


def nodes(*packages: str) -> Iterator[tuple[str, ast.AST]]:
    for package in packages:
        for path in find_files(SOURCE / package, "**/*.py"):
            yield from ((str(path.relative_to(SOURCE)), node) for node in ast.walk(ast.parse(path.read_text())))


def test_one_module_assigns_the_state_of_an_attempt() -> None:
    writers = {
        path
        for path, node in nodes(*WORKER_PACKAGES, "wiring", "testing")
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and node.attr in ("phase", "stop_reason", "has_started")
    }
    assert writers == {"engine/worker/attempt/state.py"}


def test_constructors_take_few_callbacks() -> None:
    callbacks = [
        f"{path}: {argument.arg}"
        for path, node in nodes(*WORKER_PACKAGES)
        if isinstance(node, ast.FunctionDef) and node.name == "__init__"
        for argument in (*node.args.args, *node.args.kwonlyargs)
        if argument.annotation and re.search(r"Callable|Factory|Handler", ast.unparse(argument.annotation))
    ]
    assert 0 < len(callbacks) <= MAX_CALLBACKS, "\n".join(callbacks)
