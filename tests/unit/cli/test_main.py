"""The entry point of the `echomq` command."""

from unittest.mock import patch

import pytest

from echomq.cli.exit_codes import ExitCode
from echomq.cli.main import run


def test_ctrl_c_during_startup_exits_without_traceback() -> None:
    with patch("echomq.cli.app.create_app", side_effect=KeyboardInterrupt), pytest.raises(SystemExit) as raised:
        run()
    assert raised.value.code == ExitCode.INTERRUPTED


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("-A proj worker", "worker tasks:app"),
        pytest.param("worker --app proj", "worker tasks:app", marks=pytest.mark.slow),
        ("-A proj beat", "schedules"),
        ("beat", "schedules"),
    ],
)
def test_celery_command_line_gets_a_hint(arguments: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    with patch("sys.argv", ["echomq", *arguments.split()]), pytest.raises(SystemExit) as raised:
        run()
    assert raised.value.code == ExitCode.USAGE
    assert hint in capsys.readouterr().err
