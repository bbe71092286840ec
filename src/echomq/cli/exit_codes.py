"""Exit codes, and the exception that commands raise to select one."""

from enum import IntEnum


class ExitCode(IntEnum):
    """The exit codes shared by all commands. See docs/reference/cli.md."""

    OK = 0
    FAILED = 1
    USAGE = 2
    PRECONDITION_FAILED = 3  # The target does not exist or is in the wrong state.
    NOT_CONFIRMED = 4
    OUTPUT_FAILED = 5  # The command took effect, but its output could not be written.
    INTERRUPTED = 130
    BROKEN_PIPE = 141
    TERMINATED = 143


class CommandError(Exception):
    """Aborts a command with a message on stderr and an exit code."""

    def __init__(self, message: str, code: ExitCode = ExitCode.PRECONDITION_FAILED) -> None:
        super().__init__(message)
        self.code = code
