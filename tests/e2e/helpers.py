"""Test doubles for the demo."""

from dataclasses import dataclass, field
from pathlib import Path

from examples.demo.display import DemoProgress

__all__ = ["RecordingDisplay", "SampleTree"]


@dataclass(frozen=True)
class SampleTree:
    """A directory and the files in it that should become jobs."""

    directory: Path
    files: frozenset[bytes]


@dataclass
class RecordingDisplay:
    """A display that records its messages and progress updates."""

    messages: list[str] = field(default_factory=list)
    updates: list[DemoProgress] = field(default_factory=list)

    def log(self, message: str) -> None:
        self.messages.append(message)

    def update(self, progress: DemoProgress) -> None:
        self.updates.append(progress)
