"""Every name that the last release documented still exists, including those that no example uses."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import echomq
from tests.support.files import find_files
from tests.upgrade.last_release.release import LAST
from tests.upgrade.last_release.steps import STEPS, read_changelog
from tools import cli_reference, public_api

INTENDED = {name for step in STEPS for name in step.names}


def python_names(listing: str) -> Iterator[str]:
    """Yield what a program can rely on in a `public.txt`: imports, bases, members, parameters and their defaults."""
    module = owner = ""
    for line in listing.splitlines()[1:]:
        if line.startswith("["):
            module = line.strip("[]")
        elif line:
            code, is_member = line.strip(), line.startswith(" ")
            [node] = ast.parse(f"{code}: ..." if code.startswith(("class ", "def ", "async def ")) else code).body
            name = public_api.name_of(node)
            if not is_member:
                owner = name
                yield f"{module}: {name}" if module.startswith("echomq") else name
            yield from details(f"{owner}.{name}" if is_member else name, node)


def details(name: str, node: ast.stmt) -> Iterator[str]:
    yield name
    match node:
        case ast.ClassDef(bases=bases):
            if node.type_params:
                yield f"{name} is a Generic"
            yield from (f"{name} is a {ast.unparse(base).partition('[')[0]}" for base in bases)
        case ast.Assign(value=ast.Constant() as value) | ast.AnnAssign(value=ast.Constant() as value):
            yield f"{name} = {ast.unparse(value)}"
        case ast.FunctionDef(args=args) | ast.AsyncFunctionDef(args=args):
            positional = [*args.posonlyargs, *args.args]
            yield from (f"{name}({each.arg}) is argument {number}" for number, each in enumerate(positional))
            defaults = [*[None] * (len(positional) - len(args.defaults)), *args.defaults, *args.kw_defaults]
            parameters = dict(zip([each.arg for each in (*positional, *args.kwonlyargs)], defaults, strict=True))
            yield from (f"{name}({each})" for each in parameters)
            yield from (f"{name}({each}={ast.unparse(value)})" for each, value in parameters.items() if value)
            yield f"{name} requires ({', '.join(each for each, value in parameters.items() if not value)})"


def command_names(page: str) -> Iterator[str]:
    """Yield the commands of a CLI reference, with their flags, defaults and environment variables."""
    for command, text in re.findall(r"^##+ `(echomq .*?)`\n(.*?)(?=^##+ |\Z)", page, re.DOTALL | re.MULTILINE):
        yield command
        for syntax, default, variable in re.findall(r"^\| `(-.*?)` \|.*\|(.*)\|(.*)\|$", text, re.MULTILINE):
            for flag in re.findall(r"(?:^|, )(-[\w-]+)", syntax):
                yield from (f"{command} {flag} {each.strip(' `')}".strip() for each in ("", default, variable))


def words_in(package: Path) -> set[str]:
    return {word for path in find_files(package, "**/*.py") for word in re.findall(r"\w+", path.read_text("utf-8"))}


def quoted_words() -> set[str]:
    """Return the words in the manual's inline code, such as settings, URL parameters, transport options and metrics."""
    paths = find_files(LAST.source, "docs/*.md", "docs/reference/*.md")
    pages = (path.read_text("utf-8") for path in paths if path.name != "architecture.md")  # It describes internals.
    return {word for page in pages for code in re.findall(r"`[^`\n]+`", page) for word in re.findall(r"\w+", code)}


def test_only_the_steps_remove_or_change_a_name() -> None:
    old = {
        *python_names((LAST.source / "docs/reference/api/public.txt").read_text("utf-8")),
        *command_names((LAST.source / "docs/reference/cli.md").read_text("utf-8")),
        *(quoted_words() & words_in(LAST.source / "src/echomq")),
    }
    new = {
        *python_names(public_api.render_list()),
        *command_names(cli_reference.render()),
        *words_in(Path(echomq.__file__).parent),
    }

    assert {"TaskDefaults.max_attempts", "echomq worker --lease ECHOMQ_LEASE", "OUTBOX_DATABASES"} <= old
    assert old - new == INTENDED


def test_changelog_has_the_same_steps() -> None:
    assert {step.title for step in STEPS} == set(read_changelog())
