"""The suite repeats its random choices, samples, flushes scripts, and covers every extra on its lowest versions."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.bodies import BODIES
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until

ROOT = Path(__file__).parents[2]
DRAWING_TEST = """
import random
import pytest
from hypothesis import given, strategies

@given(strategies.integers())
def test_example(number):
    print(f"<example {number}>")

@pytest.mark.parametrize("index", range(20))
def test_seed(index):
    print(f"<order {index}> <random {random.random()}>")
"""
SAMPLED_TESTS = """
import pytest

@pytest.mark.parametrize("number", range(100))
@pytest.mark.sample(3)
def test_product(number): ...

@pytest.mark.parametrize("number", range(100))
def test_repeated(body, number): ...

@pytest.mark.sample(one_in=1)
def test_exempt(body): ...

@pytest.mark.extended
def test_rare(): ...
"""


def test_every_extra_is_tested_on_its_lowest_versions() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    covered = re.findall(r"# (\w+)\ntests/", (ROOT / "tests/lowest.txt").read_text())
    assert set(covered) == {"core", *extras} - {"all"}


@pytest.mark.slow
def test_only_an_exploring_run_draws_new_values(tmp_path: Path) -> None:
    (tmp_path / "test_draws.py").write_text(DRAWING_TEST)

    def run(*options: str) -> list[list[str]]:
        command = [sys.executable, "-m", "pytest", "-s", "-o", f"pythonpath={ROOT}", "-p", "tests.conftest", *options]
        output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
        return [re.findall(rf"<{kind} (.*?)>", output) for kind in ("example", "order", "random")]

    fixed = run()
    assert run() == fixed
    assert all(new != old for new, old in zip(run("--explore"), fixed, strict=True))


@pytest.mark.slow
def test_samples_keep_each_file_and_the_extended_run_has_every_case(tmp_path: Path) -> None:
    (tmp_path / "test_sampled.py").write_text(SAMPLED_TESTS)
    (tmp_path / "test_small.py").write_text("def test_alone(): ...")

    def collect(*options: str) -> set[str]:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-o", f"pythonpath={ROOT}"]
        output = subprocess.check_output([*command, "-p", "tests.conftest", *options], cwd=tmp_path, text=True)
        return set(re.findall(r"::test_(.*)", output))

    repeated = {body: {f"repeated[{body}-{number}]" for number in range(100)} for body in BODIES}
    always = {"alone", *(f"exempt[{body}]" for body in BODIES)}
    product = {f"product[{number}]" for number in range(100)}
    assert collect("--extended", "--one-in", "4") == always.union({"rare"}, product, *repeated.values())

    default = collect()
    assert default >= always | repeated["lua"]
    assert "rare" not in default
    assert len(default & product) == 3
    assert 10 < len(default & repeated["module"]) < 40
    assert collect("-m", "not slow") == {name for name in default if not re.search("module|memory", name)}

    sampled = collect("--one-in", "4")
    assert sampled >= always
    assert 10 < len(sampled & repeated["lua"]) < 40
    assert collect("--one-in", "2", "--sample", "6") | collect("--one-in", "2", "--sample", "7") >= repeated["lua"]
    assert collect("test_sampled.py::test_repeated") == set().union(*repeated.values())


def test_scripts_are_flushed_on_shared_and_private_servers(request: pytest.FixtureRequest, server: RealServer) -> None:
    if not request.config.getoption("--script-flush-hz"):
        pytest.skip("needs --script-flush-hz")
    servers = [server, request.getfixturevalue("real_server")]
    (sha,) = {each.execute("SCRIPT", "LOAD", "return 1").split()[1].decode() for each in servers}
    wait_until(lambda: all(each.execute("SCRIPT", "EXISTS", sha).endswith(b":0\r\n") for each in servers))
