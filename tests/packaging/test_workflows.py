"""The GitHub workflows run only pinned actions, and only one job can publish."""

import re
from pathlib import Path

import yaml

from tests.support.files import find_files

WORKFLOWS = find_files(Path(__file__).parents[2], ".github/workflows/*.yml")


def test_actions_are_pinned_by_commit() -> None:
    actions = {action for path in WORKFLOWS for action in re.findall(r"uses: (?!\./)(.*)", path.read_text())}
    assert actions
    assert not [action for action in actions if not re.fullmatch(r"\S+@[0-9a-f]{40} # v[\d.]+", action)]


def test_only_job_with_permissions_runs_no_project_code() -> None:
    workflows = [yaml.safe_load(path.read_text()) for path in WORKFLOWS]
    assert all(workflow["permissions"] == {"contents": "read"} for workflow in workflows)
    [job] = [job for workflow in workflows for job in workflow["jobs"].values() if "permissions" in job]
    actions = [step["uses"].partition("@")[0] for step in job["steps"]]
    assert actions == ["actions/download-artifact", "pypa/gh-action-pypi-publish"]


def test_only_artifacts_of_the_build_are_published() -> None:
    jobs = yaml.safe_load(WORKFLOWS[0].with_name("release.yml").read_text())["jobs"]
    names = [entry["name"] for entry in jobs["build"]["strategy"]["matrix"]["include"]]
    ids = jobs["publish"]["steps"][0]["with"]["artifact-ids"]
    assert re.findall(r"needs\.build\.outputs\.(\w+)", ids) == list(jobs["build"]["outputs"]) == names
