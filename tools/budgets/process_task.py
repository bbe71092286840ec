"""The part of a scenario that runs in the task process: the task, and the counting of its calls."""

import functools
import json
import os
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from echomq import EchoMQ, Task
from tools.budgets.scenarios import SCENARIOS

DIRECTORY_VARIABLE = "BUDGETS_DIRECTORY"
GATE, CALLS = "gate", "calls"
INLINED_SINCE_PYTHON_3_12 = ("<listcomp>", "<dictcomp>", "<setcomp>")
SYSTEM_FUNCTIONS = ("posix.", "resource.", "_signal.set", "_signal.signal", "_signal.pthread", "socket.", "poll.")

_calls: list[tuple[str, str]] = []


def register(app: EchoMQ, name: str) -> Task[..., Any]:
    """Add the task of a scenario to the application."""
    scenario = SCENARIOS[name]

    @functools.wraps(scenario.function)
    def run_in_process(*args: object, **kwargs: object) -> object:
        _report_and_wait()
        return scenario.function(*args, **kwargs)

    return app.task(name=name, **scenario.task_options)(run_in_process)


def _report_and_wait() -> None:
    """Report the calls since the previous job. Then wait at the gate, or the result would race with the event loop."""
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    with (directory / CALLS).open("a") as file:
        print(json.dumps(_calls), file=file)
    _calls.clear()
    sys.setprofile(_profile)
    with (directory / GATE).open("rb", buffering=0) as gate:
        gate.read(1)


def is_json_decoder(function: object) -> bool:
    """Return whether a C function parses JSON."""
    return function is msgspec.json.decode or type(getattr(function, "__self__", None)) is msgspec.json.Decoder


def _profile(frame: FrameType, event: str, function: object) -> None:
    if not (module := frame.f_globals.get("__name__", "")).startswith("echomq."):
        return
    if event == "call" and frame.f_code.co_name not in INLINED_SINCE_PYTHON_3_12:
        _calls.append(("process_calls", f"{module}:{frame.f_code.co_qualname}"))
    elif event == "c_call" and is_json_decoder(function):
        _calls.append(("decodes", f"process {module}:{frame.f_code.co_qualname}"))
    elif event == "c_call":
        name = ".".join(filter(None, (function.__module__, getattr(function, "__qualname__", ""))))
        if name.startswith(SYSTEM_FUNCTIONS):
            _calls.append(("system_calls", name))


app = EchoMQ()
for _name, _scenario in SCENARIOS.items():
    if _scenario.in_process:
        register(app, _name)
