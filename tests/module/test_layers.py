"""The C sources follow the layering described in module/README.md.

A unit is a source file together with its header, such as `core/reply`. It depends on the units whose headers it
includes and whose symbols it uses.
"""

import re
import subprocess
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.module.helpers import SOURCE_DIR, SOURCES, compile_c
from tests.support.files import find_files

LAYERS = ["util", "policy", "core", "access", "storage", "queue", "commands", "."]

Graph = dict[Path, set[Path]]


def unit_of(path: Path) -> Path:
    return path.relative_to(SOURCE_DIR).with_suffix("")


def layer_of(unit: Path) -> int:
    return LAYERS.index(str(unit.parent))


def include_graph() -> Graph:
    graph: Graph = {}
    for path in find_files(SOURCE_DIR, "**/*.[ch]"):
        headers = re.findall(r'^#include "(.+)\.h"', path.read_text(encoding="utf-8"), re.MULTILINE)
        graph.setdefault(unit_of(path), set()).update(map(Path, headers))
    return graph


def symbol_graph(build_dir: Path) -> Graph:
    defined_in: dict[str, Path] = {}
    undefined: dict[Path, set[str]] = {unit_of(source): set() for source in SOURCES}
    for source in SOURCES:
        object_file = compile_c(build_dir / "unit.o", "-c", source)
        for line in subprocess.check_output(["nm", "-g", "-P", object_file], text=True).splitlines():
            symbol, symbol_type, *_ = line.split()
            if symbol_type == "U":
                undefined[unit_of(source)].add(symbol)
            else:
                defined_in[symbol] = unit_of(source)
    return {unit: {defined_in[name] for name in symbols & defined_in.keys()} for unit, symbols in undefined.items()}


@pytest.fixture(scope="module")
def dependencies(tmp_path_factory: pytest.TempPathFactory) -> Graph:
    includes, symbols = include_graph(), symbol_graph(tmp_path_factory.mktemp("objects"))
    # Guard against a parsing error that yields an empty graph.
    assert Path("storage/write") in includes[Path("commands/enqueue")] & symbols[Path("commands/enqueue")]
    return {unit: (used | symbols.get(unit, set())) - {unit} for unit, used in includes.items()}


@pytest.mark.slow
def test_no_unit_depends_on_higher_layer(dependencies: Graph) -> None:
    edges = [(unit, target) for unit, targets in dependencies.items() for target in targets]
    assert [(unit, target) for unit, target in edges if layer_of(target) > layer_of(unit)] == []


@pytest.mark.slow
def test_no_dependency_cycles(dependencies: Graph) -> None:
    TopologicalSorter(dependencies).prepare()  # raises CycleError


def test_only_entry_points_lack_header() -> None:
    assert [source.name for source in SOURCES if not source.with_suffix(".h").exists()] == ["module.c", "unload.c"]
