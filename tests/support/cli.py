"""Run the `echomq` command in the test process."""

import io
import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
import typer

from echomq.cli.app import create_app

ROOT_COMMAND: Any = typer.main.get_command(create_app())  # Its class differs between Typer versions.


def command_names(command: Any = ROOT_COMMAND, path: str = "") -> Iterator[str]:
    for name, child in getattr(command, "commands", {}).items():
        yield from command_names(child, f"{path}{name} ") if hasattr(child, "commands") else [path + name]


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@dataclass
class CliResult:
    stdout: str
    stderr: str
    prompts: list[str]

    @property
    def words(self) -> list[list[str]]:
        """Each line of stdout, split on whitespace."""
        return [line.split() for line in self.stdout.splitlines()]

    @property
    def notices(self) -> list[str]:
        """Each line of stderr, without the program name."""
        return [line.removeprefix("echomq: ") for line in self.stderr.splitlines()]

    @property
    def data(self) -> Any:
        return json.loads(self.stdout)


def cli(
    command_line: str, *, code: int | None = 0, reply: str | None = None, terminal: bool = False, **environ: str
) -> CliResult:
    """Run a command and check its exit code.

    Args:
        command_line: The arguments after `echomq`, with shell quoting.
        code: The expected exit code, or None to accept any.
        reply: What the user types at a prompt. None simulates a non-interactive session.
        terminal: Whether stdout is a terminal.
        environ: Environment variables to set.
    """
    stream_type = io.StringIO if reply is None else FakeTerminal
    stdout, stderr = FakeTerminal() if terminal else io.StringIO(), stream_type()
    with (
        mock.patch.dict(os.environ, environ),
        mock.patch.multiple(sys, stdin=stream_type(reply), stdout=stdout, stderr=stderr),
        pytest.raises(SystemExit) as exit_info,
    ):
        ROOT_COMMAND.main(shlex.split(command_line), prog_name="echomq")
    assert code in (None, exit_info.value.code), (exit_info.value.code, stderr.getvalue())
    prompt = re.compile(r"(.*) \[y/N\] ")
    return CliResult(stdout.getvalue(), prompt.sub("", stderr.getvalue()), prompt.findall(stderr.getvalue()))
