"""The stability page decides what is stable, and mistakes in it are reported."""

import pytest

from tools.public_api import (
    STABILITY,
    StableNames,
    describe,
    exports,
    find_stability_errors,
    find_unstable_imports,
    read_stable,
)

PAGE = STABILITY.read_text("utf-8")


def stable_lines(module: str, name: str, stable: StableNames) -> list[str]:
    return [line.strip() for line in describe(exports(module)[name], stable) if not line.endswith("# provisional")]


def test_only_rows_and_list_items_of_the_section_count() -> None:
    page = (
        "- `Before`\n## The stable names\n`Prose`\n| `A`, `B` | `x`, `y` |\n- Others: `C`,\n  `d`.\n## Next\n- `After`"
    )

    assert read_stable(page) == {"A": {"x", "y"}, "B": {"x", "y"}, "C": set(), "d": set()}


@pytest.mark.parametrize(
    ("stable", "culprit"),
    [
        ({"Missing": set()}, "Missing"),
        ({"Task": {"missing"}}, "Task.missing"),
        ({"Task": {"enqueue"}}, "Task.aenqueue"),
        ({"Task": {"aenqueue"}}, "Task.enqueue"),
        ({"Jobs": set()}, "AsyncJobs"),
    ],
)
def test_reports_unknown_name_or_missing_counterpart(stable: StableNames, culprit: str) -> None:
    [error] = find_stability_errors(stable, [*exports("echomq").values(), *exports("echomq.client").values()])

    assert culprit in error


def test_only_listed_subclass_inherits_stable_members() -> None:
    base = {"TaskDefaults": {"priority"}}

    assert stable_lines("echomq.tasks", "TaskOptions", base) == []
    assert stable_lines("echomq.tasks", "TaskOptions", base | {"TaskOptions": {"queue"}})[1:] == [
        "queue: str",
        "priority: int",
    ]


def test_constructor_has_the_level_of_its_class() -> None:
    assert stable_lines("echomq", "Fail", {}) == []
    assert "__init__" in stable_lines("echomq", "Fail", {"Fail": set()})[1]


def test_guides_import_only_stable_names_and_provisional_features() -> None:
    unlisted = PAGE.replace("`Secret`", "")
    provisional = unlisted.replace("## Provisional features\n", "## Provisional features\n- `Secret`\n")

    assert list(find_unstable_imports(PAGE)) == []
    assert "Secret" in next(find_unstable_imports(unlisted))
    assert list(find_unstable_imports(provisional)) == []


def test_provisional_features_are_not_listed_as_stable() -> None:
    stable = read_stable(PAGE)

    assert stable.keys().isdisjoint({"AsyncSchedules", "AsyncWorkflows", "Taken", *exports("echomq.integration")})
    assert stable["EchoMQ"].isdisjoint({"schedules", "workflows", "shared"})
    assert stable["AsyncConsumerClient"].isdisjoint({"take", "shards"})
