"""Exceptions raised by the demo."""

from echomq.errors import EchoMQError, ValidationError


class NoFilesError(ValidationError):
    """The input directory does not exist or contains no readable files."""

    def __init__(self, directory: str, reason: str) -> None:
        super().__init__(f"{directory} {reason}. Choose a directory that contains files.")
        self.directory = directory
        self.reason = reason


class DemoFailedError(EchoMQError):
    """The demo could not finish, for example because a worker exited unexpectedly."""
