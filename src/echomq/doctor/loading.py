"""A finding: how the module is loaded into this server, and whether it stays there."""

import shlex
from pathlib import Path
from typing import Final

from echomq.doctor.finding import Facts, Finding, note
from echomq.doctor.told import LoadedModule, ServerSnapshot

__all__ = ["check_module"]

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
                " it could not load it, keeper.log in its state directory says so"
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
