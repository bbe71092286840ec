"""A process task that uses a type which is registered after the task is defined."""

from fractions import Fraction
from typing import Any

from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")


@app.task(name="scale", executor="process")
def scale(value: Fraction, factors: Any) -> Any:
    return {factor: value * factor for factor in factors}


app.register_type(Fraction, encode=str, decode=Fraction)


@app.task(name="measure", executor="process", compression="zlib")
def measure(text: str) -> int:
    return len(text)
