"""Findings: do calls go by the module's commands or by scripts, and do idle workers wait in a command.

A finding: how the module is loaded into this server, and whether it stays there.
"""

import re
import shlex
from pathlib import Path
from typing import Final

from echomq.cli.doctor.snapshot import Facts, Finding, LoadedModule, Permission, ServerSnapshot, join_words, note, ok
from echomq.connector.dispatch import NATIVE_COMMANDS

__all__ = ["SCRIPT_COST", "check_blocking", "check_calls", "check_dispatch", "check_module"]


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


_HOME: Final = "/usr/lib/valkey/emq.so"
"""Where the file stays. An environment of Python is rebuilt, and a server whose file is gone does not start."""

_OF_PYTHON: Final = frozenset({"site-packages", "dist-packages", "venv", ".venv", "virtualenv"})

_OF_SOURCES: Final = ("module", "emq.so")
"""The end of the path of a module that was built in a checkout; `echomq module path` shows that one there."""

_LINE: Final = (
    f"loadmodule {_HOME}  (whoever takes that line out again takes out echomq.blocking too, if it stands there: with it"
    " a server without the module does not start)"
)

_WITHOUT: Final = (
    "where a managed server loads no modules of yours, leave it: scripts do everything (`echomq docs module`)"
)


def check_module(told: ServerSnapshot) -> Finding | None:
    """Return how the module is loaded; where it is, whether its file may vanish from under the server."""
    facts: Facts = {
        "path": None if told.bundled_module.path is None else str(told.bundled_module.path),
        "system": told.bundled_module.system,
        "server_system": _system(told),
        "enable_module_command": told.config.get("enable-module-command"),
    }
    return _missing(told, facts) if told.loaded_module is None else _fleeting(told, told.loaded_module, facts)


def _fleeting(told: ServerSnapshot, loaded: LoadedModule, facts: Facts) -> Finding | None:
    """Return that the file lies where an installation of Python, or a build, puts its own, and takes it away again.

    A server out of such an environment, like the embedded one, comes and goes with it.
    """
    place = _fleeting_place(loaded.path)
    if told.location.is_embedded or place is None or _is_of_python(told.info.get("executable")):
        return None
    says = (
        f"The server has the module from {loaded.path}, in {place} or removed, a server whose configuration or command"
        " line names that path does not start any more. What MODULE LOAD alone has loaded is gone after a restart."
    )
    todo = (
        _copy(told, Path(loaded.path or "")),
        f"and name that file in valkey.conf, for the next start:  {_LINE}",
    )
    return note("module", says, *todo, **facts)


def _fleeting_place(path: str | None) -> str | None:
    """Return what the file lies in, and when it goes with that, as a part of a sentence; None where it stays."""
    if _is_of_python(path):
        return "an environment of Python. When that is rebuilt"
    if Path(path or "").parts[-2:] == _OF_SOURCES:
        return "a checkout of the sources. When that is cleaned"
    return None


def _is_of_python(path: str | None) -> bool:
    parts = Path(path or "").parts
    return any(part in _OF_PYTHON for part in parts)


def _missing(told: ServerSnapshot, facts: Facts) -> Finding:
    """Return how the module is loaded into this server, which has it not."""
    path, theirs = told.bundled_module.path, _system(told)
    if path is None:
        says = f"This installation has no module: {told.bundled_module.missing_reason}."
        todo = (
            "mend that (most often: install a C compiler) and install echomq once more, from its sources (pip install"
            " --force-reinstall --no-cache-dir); `echomq module path` says where it is then"
        )
        return note("module", says, todo, _WITHOUT, **facts)
    if theirs not in (None, told.bundled_module.system):
        says = f"The module of this installation is for {told.bundled_module.system}, and the server runs on {theirs}."
        todo = "build it there: copy the directory `module` of the sources, and run  make -C module"
        return note("module", says, todo, *_steps(told, Path("module/emq.so")), **facts)
    like = "; the server must be the same" if theirs is None else " like the server"
    says = f"The module of this installation is {path}, built for {told.bundled_module.system}{like}."
    return note("module", says, *_steps(told, path), **facts)


def _steps(told: ServerSnapshot, path: Path) -> tuple[str, ...]:
    if told.location.is_embedded:
        return (
            (
                "the embedded server loads it at its next start: end the programs that use it, and wait ten seconds. If"
                " it could not load it, daemon.log in its state directory says so"
            ),
        )
    return (
        _copy(told, path),
        f"at each start, by a line in valkey.conf:  {_LINE}",
        _at_once(told),
        _WITHOUT,
    )


def _copy(told: ServerSnapshot, path: Path) -> str:
    """Return how the file comes to where it stays when an environment of Python is rebuilt."""
    copy = f"sudo install -D -m 755 {shlex.quote(str(path))} {_HOME}"
    where = "" if told.location.is_local else "on the server's machine, with the file brought there, "
    return f"{where}put it where it stays:  {copy}  (`echomq docs module` has the steps for Debian and Docker)"


def _at_once(told: ServerSnapshot) -> str:
    load = f"at once, without a restart:  {_cli(told)} MODULE LOAD {_HOME}"
    match told.config.get("enable-module-command"):
        case "yes":
            return load
        case "local":
            return f"{load}  (on the server's machine, since enable-module-command is local)"
        case "no":
            return "not without a restart, since MODULE LOAD is switched off there (enable-module-command is no)"
        case _:
            return f"{load}  (where enable-module-command is yes, or local and you are on its machine)"


def _cli(told: ServerSnapshot) -> str:
    """Return the client as it is called for this server. What is for its own machine only needs no name of it."""
    address = told.location.address
    if address.unix_path is not None:
        return f"valkey-cli -s {shlex.quote(address.unix_path)}"
    host = [] if told.config.get("enable-module-command") == "local" else ["-h", shlex.quote(address.host)]
    tls = [] if address.tls is None else ["--tls"]
    return " ".join(["valkey-cli", *host, "-p", str(address.port), *tls])


def _system(told: ServerSnapshot) -> str | None:
    """Return the server's system and architecture: the ends of a line like `Linux 6.1.0 x86_64`."""
    words = told.info.get("os", "").split()
    return f"{words[0]} {words[-1]}" if len(words) > 1 else None
