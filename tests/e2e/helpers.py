"""What the tests of the demo share: a folder of files, and a show that keeps what it is told."""

from dataclasses import dataclass, field
from pathlib import Path

from echomq.cli.demo.display import DemoProgress

__all__ = ["RecordingDisplay", "SampleTree"]


@dataclass(frozen=True)
class SampleTree:
    """The folder, and the files in it that are to become jobs."""

    directory: Path
    files: frozenset[bytes]


@dataclass
class RecordingDisplay:
    """A show that nobody watches: it keeps what it was told."""

    messages: list[str] = field(default_factory=list)
    updates: list[DemoProgress] = field(default_factory=list)

    def say(self, sentence: str) -> None:
        self.messages.append(sentence)

    def update(self, moment: DemoProgress) -> None:
        self.updates.append(moment)
