"""Check both promises of docs/stability.md against earlier releases. Run it with `make test-upgrade`.

The arguments are passed to pytest, which runs up to three times:

1. The last release's own tests of its documentation and its `examples/` run on the current code. The tests that a step
   in `steps.py` names are strict expected failures.
2. The steps are applied to the release's files, and those tests have to pass.
3. The tests in this folder run. Among them, the current code finishes the work that each release's wheel has stored.

The tests of `examples/saas` need PostgreSQL.
"""

import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from tests.upgrade.last_release.release import LAST, RELEASES, ROOT, Release
from tests.upgrade.last_release.steps import STEPS

# The release's other tests in tests/docs compare its prose with internals, which may change.
_EXAMPLES: Final = (
    "tests/docs/test_examples.py",
    "tests/docs/test_readme.py",
    "tests/docs/test_django_page.py",
    "tests/docs/test_frameworks_page.py",
    "tests/docs/test_cli_pages.py::test_documented_commands_parse",
    "tests/docs/test_assistants_page.py::test_listed_options_are_valid",
    "tests/docs/test_assistants_page.py::test_shop_passes_its_tests_in_a_new_project",
    "tests/docs/test_celery_page.py::test_replacement_for_rq_keeps_the_order_discards_state_and_reports_a_timeout",
    "tests/docs/test_celery_page.py::test_replacement_for_huey_keeps_the_order_and_the_state",
    "tests/docs/test_celery_page.py::test_replacement_for_dramatiq_has_two_processes_and_sixteen_slots",
    "tests/docs/test_celery_page.py::test_replacement_for_celery_gives_each_job_a_process_and_ends_a_blocking_call",
    "tests/docs/test_low_level_api.py",
    "tests/docs/test_managed_services_page.py",
    "tests/docs/test_testing_page.py::test_sample_tests_pass",
    "tests/docs/test_testing_page.py::test_usefixtures_setting_isolates_every_test",
    "tests/docs/test_saas_example.py::test_example_passes_its_own_tests",
    "tests/docs/test_orders_example.py::test_order_is_shipped_or_refunded",
    "tests/docs/test_support_agent_example.py::test_example_passes_its_own_tests",
    "tests/e2e/test_demo_command.py::test_prints_json_to_stdout_and_progress_to_stderr",
    "tests/e2e/test_demo_dashboard.py::test_runs_workload_until_interrupted_and_leaves_nothing_behind",
)


def _assemble(tree: Path) -> None:
    """Copy the release's documentation, its examples and their tests.

    The shared fixtures and helpers use internals, so those come from this tree.
    """
    ignore = shutil.ignore_patterns("__pycache__", "images")
    for name in ("docs", "examples", "tools", "tests/docs", "tests/e2e"):
        shutil.copytree(LAST.source / name, tree / name, ignore=ignore)
    shutil.copy(LAST.source / "README.md", tree)
    for name in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, tree / name)
    for path in (ROOT / "module", *(ROOT / "tests").glob("[!_]*")):
        if not (link := tree / path.relative_to(ROOT)).exists():
            link.symlink_to(path)


def _pytest(directory: Path, *arguments: str) -> bool:
    code = subprocess.run(
        [sys.executable, "-m", "pytest", *arguments, *sys.argv[1:]], cwd=directory, check=False
    ).returncode
    return code == pytest.ExitCode.OK or (code == pytest.ExitCode.NO_TESTS_COLLECTED and "-k" in sys.argv)


def main() -> int:
    with ThreadPoolExecutor() as threads:
        list(threads.map(Release.install, RELEASES))
    options = ("-p", "tests.upgrade.last_release.plugin", "--postgres")
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory)
        _assemble(tree)
        results = [_pytest(tree, *options, "--before-steps", *_EXAMPLES)]
        for step in STEPS:
            step.apply(tree)
        if broken := sorted({example for step in STEPS for example in step.examples}):
            results.append(_pytest(tree, *options, *broken))
    results.append(_pytest(ROOT, str(Path(__file__).parent)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
