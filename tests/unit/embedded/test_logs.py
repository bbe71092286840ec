"""Log rotation, permissions and startup diagnostics."""

from pathlib import Path

import pytest

from echomq.embedded import logs
from echomq.errors import EmbeddedServerError


def test_rotation_keeps_two_bounded_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "MAX_LOG_BYTES", 1_000)
    log = tmp_path / "daemon.log"
    for number in range(200):
        logs.append(log, f"line {number}")
    assert sorted(tmp_path.iterdir()) == [log, tmp_path / "daemon.log.1"]
    assert all(path.stat().st_size < 1_200 for path in tmp_path.iterdir())
    assert "line 199" in log.read_text()


@pytest.mark.parametrize("mode", [None, 0o644])
def test_logs_are_private(tmp_path: Path, mode: int | None) -> None:
    daemon_log, server_log = tmp_path / "daemon.log", tmp_path / "server.log"
    if mode is not None:
        for path in (daemon_log, server_log):
            path.touch()
            path.chmod(mode)
    logs.append(daemon_log, "line")
    logs.open_log(server_log).close()
    assert [path.stat().st_mode & 0o777 for path in (daemon_log, server_log)] == [0o600, 0o600]


def test_io_errors_are_ignored(tmp_path: Path) -> None:
    logs.append(tmp_path / "missing" / "log", "line")
    logs.rotate(tmp_path / "missing" / "log")
    assert logs.size_bytes(tmp_path / "missing" / "log") == 0
    assert logs.tail(tmp_path / "missing" / "log") == ""


def test_open_log_reports_failure(tmp_path: Path) -> None:
    with pytest.raises(EmbeddedServerError, match="Cannot write"):
        logs.open_log(tmp_path / "missing" / "log")


def test_tail_returns_last_lines_after_offset(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("".join(f"old {number}\n" for number in range(2_000)))
    since_bytes = logs.size_bytes(log)
    assert logs.tail(log).splitlines() == [f"old {number}" for number in range(1_992, 2_000)]
    with log.open("a") as file:
        file.write("new\n")
    assert logs.tail(log, since_bytes=since_bytes) == "new"


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("# Bad file format reading the append only file x.aof", "valkey-check-aof --fix on the manifest in /d/append"),
        ("# Write error: No space left on device", "the disk is full"),
        ("bind: Address already in use", "port or socket is already in use"),
        ("Can't open the append-only file: Permission denied", "a file in /d"),
        ("Read-only file system", "file system is read-only"),
        ("something else", "see the log below"),
        ("", "the log is empty"),
    ],
)
def test_start_failure_explains_known_causes(line: str, expected: str) -> None:
    message = logs.describe_start_failure(line, data=Path("/d"), exit_code=1)
    assert expected in message
    assert message.startswith("The embedded server did not start: ")
    assert line in message


def test_start_failure_reports_signal_if_cause_is_unknown() -> None:
    assert "killed by signal 9" in logs.describe_start_failure("Ready", data=Path("/d"), exit_code=-9)
    assert "disk is full" in logs.describe_start_failure("No space left on device", data=Path("/d"), exit_code=-9)
