"""The protocol reference matches the code."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.serialization.envelope import Envelope, decode_envelope

ROOT = Path(__file__).parents[2]
ENVELOPE_PAGE = (ROOT / "docs" / "protocol" / "envelope.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_generated_pages_are_up_to_date() -> None:
    subprocess.run([sys.executable, ROOT / "tools" / "tables.py", "--check"], check=True)


def test_envelope_example_is_valid() -> None:
    example, positional, compressed = re.findall(r'^    (\{"task".*\})$', ENVELOPE_PAGE, re.MULTILINE)
    envelope, encoding = decode_envelope(example.encode())
    assert (envelope.task, bytes(envelope.arguments(encoding))) == ("shop.welcome", b'{"user_id": 42}')
    assert decode_envelope(compressed.encode())[0].arguments("json") == b'{"a":1}'

    def welcome(user_id: int, language: str) -> None: ...

    app = EchoMQ()
    app.task(name="shop.welcome")(welcome)
    assert app.registry.decode(positional.encode()).to_call_args({}) == ((), {"user_id": 42, "language": "de"})


def test_envelope_table_lists_every_field() -> None:
    introduction = ENVELOPE_PAGE.partition("\n## ")[0]
    assert tuple(re.findall(r"^\| `(\$?\w+)` \|", introduction, re.MULTILINE)) == Envelope.__struct_encode_fields__
