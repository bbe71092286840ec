"""Findings: do calls go by the module's commands or by scripts, and do idle workers wait in a command."""

import re
from typing import Final

from echomq.carriers.module import NATIVE_COMMANDS
from echomq.doctor.finding import Facts, Finding, join_words, note, ok
from echomq.doctor.told import LoadedModule, Permission, ServerSnapshot

__all__ = ["SCRIPT_COST", "check_blocking", "check_calls", "check_dispatch"]

_NAMED: Final = (
    "before the module is taken out, the user needs its rights anew, without these names: over them Valkey refuses to"
    " unload it, Redis 7.0 crashes after that, and a server without the module does not start (`echomq docs module`,"
    " Rights and Take it out)"
)
"""What comes with a grant of the module's commands."""

_CALLS: Final = re.compile(r"calls=(\d+)")

SCRIPT_COST: Final = "two to seven times as much of its time"
"""What a step of a job costs the server by a script, against the command; docs/module.md has the figures."""


def check_dispatch(told: ServerSnapshot) -> Finding:
    """Return which carrier is in use, and what goes by script all the same."""
    if told.loaded_module is None:
        says = (
            "A program that connects now goes by scripts, since the server has no module of echomq. All works; each"
            f" step costs it {SCRIPT_COST}."
        )
        return note("carrier", says, **_facts(told, served=0))
    if not _is_used(told):
        says = (
            "A program that connects now goes by scripts: the server has the module, but with RESP2 it does not say so."
        )
        return note("carrier", says, "leave `resp` out of ConnectionOptions", **_facts(told, served=0))
    if (why := _why_barred(told, told.loaded_module)) is not None:
        return note("carrier", why, "see what is said of rights", **_facts(told, served=0))
    return _by_module(told, told.loaded_module)


def _why_barred(told: ServerSnapshot, loaded: LoadedModule) -> str | None:
    """Return why it cannot be told of each command whether it can be used; None where it can."""
    if told.permissions.keys is Permission.PARTIAL:
        return (
            f"A program that connects now goes by the module (version {loaded.version}) only for steps that need none"
            f" of the keys closed to {told.user}."
        )
    if all(told.permissions.for_command(f"emq.{name}") is Permission.UNKNOWN for name in NATIVE_COMMANDS):
        return (
            f"A program that connects now goes by the module (version {loaded.version}) as far as {told.user} may run"
            " its commands, which could not be asked."
        )
    return None


def _by_module(told: ServerSnapshot, loaded: LoadedModule) -> Finding:
    missing, denied = _having(told, Permission.ABSENT), _having(told, Permission.DENIED)
    served, user = len(NATIVE_COMMANDS) - len(missing) - len(denied), told.user
    says = (
        f"A program that connects now goes by the module (version {loaded.version}): {served} of its {len(NATIVE_COMMANDS)}"
        f" commands can be used."
    )
    todo: list[str] = []
    if missing:
        says += f" The server's module is another one and has not {join_words(missing)}; scripts do that."
        todo.append("load the module that `echomq module path` shows in its place")
    if denied:
        says = f"{says} {user} may not run {join_words(denied)}; scripts do that." if served else _of_none(loaded, user)
        todo.append(f"ACL SETUSER {user} {' '.join(f'+{name.lower()}' for name in denied)}")
        todo.append("then restart the programs that are connected: they go on by scripts until they connect again")
        todo.append(_NAMED)
    facts = _facts(told, served=served, missing=missing, denied=denied)
    return note("carrier", says, *todo, **facts) if todo else ok("carrier", says, **facts)


def _of_none(loaded: LoadedModule, user: str) -> str:
    return (
        f"A program that connects now goes by scripts: the server has the module (version {loaded.version}), and {user}"
        " may run none of it."
    )


def _is_used(told: ServerSnapshot) -> bool:
    """Say whether calls go by commands: the connector learns of the module from HELLO 3, and asks nobody else."""
    return told.loaded_module is not None and told.resp == 3


def _facts(
    told: ServerSnapshot, *, served: int, missing: list[str] | None = None, denied: list[str] | None = None
) -> Facts:
    return {
        "carrier": "module" if served else "scripts",
        "module_version": None if told.loaded_module is None else told.loaded_module.version,
        "module_path": None if told.loaded_module is None else told.loaded_module.path,
        "commands": served,
        "commands_missing": missing or [],
        "commands_denied": denied or [],
    }


def _having(told: ServerSnapshot, right: Permission) -> list[str]:
    return [
        f"EMQ.{name.upper()}"
        for name in sorted(NATIVE_COMMANDS)
        if told.permissions.for_command(f"emq.{name}") is right
    ]


def check_calls(told: ServerSnapshot) -> Finding | None:
    """Return by what the programs of the server have called so far, as it counted; nothing where it does not tell."""
    if not told.info or "INFO" in told.rejected_commands:
        return None
    by_module, by_script = _counted(told, "emq."), _counted(told, "evalsha")
    facts: Facts = {"by_module": by_module, "by_script": by_script}
    if not by_module + by_script:
        return ok("calls", "No program has called a step by the module or a script since the server's start.", **facts)
    says = (
        f"Since its start the server has run {by_module:,} commands of the module (EMQ.*) and {by_script:,} scripts"
        " (evalsha), of all programs."
    )
    if _is_used(told) and not by_module:
        says += " None uses the module so far: who connected before it was loaded goes on by scripts."
        return note("calls", says, "restart the programs that should use it", **facts)
    return ok("calls", says, **facts)


def _counted(told: ServerSnapshot, prefix: str) -> int:
    """Return how many calls INFO commandstats counts of the commands whose names begin so."""
    found = [value for name, value in told.info.items() if name.lower().startswith(f"cmdstat_{prefix}")]
    return sum(int(match[1]) for value in found if (match := _CALLS.match(value)))


def check_blocking(told: ServerSnapshot) -> Finding | None:
    """Return whether idle workers may wait in the module's take; nothing where the module is not used."""
    if not _is_used(told) or "CONFIG GET" in told.rejected_commands:
        return None
    match told.config.get("echomq.blocking"):
        case "yes":
            return ok("blocking", "Idle workers may wait in EMQ.TAKE (echomq.blocking yes).", blocking=True)
        case "no":
            says = "Idle workers wait on the list `wake`, since blocking is switched off (echomq.blocking no)."
            return note("blocking", says, "CONFIG SET echomq.blocking yes", blocking=False)
        case _:
            says = "Idle workers wait on the list `wake`, since the server's module cannot block."
            return note("blocking", says, blocking=None)
