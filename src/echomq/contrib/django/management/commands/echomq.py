"""`manage.py echomq`: the `echomq` command, configured from the project's settings.

The management command puts the project's settings into environment variables, and then runs the ordinary `echomq`
command. `worker`, `outbox` and `job debug` need the project's code, and get the variables with which to load it. The
other commands only get the variables that select the server, and the encryption keys.
"""

import argparse
import contextlib
import os
import runpy
import site
import sys
import sysconfig
from pathlib import Path
from typing import Any, Final

import psutil
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from echomq._utils.platforms import IS_WINDOWS
from echomq._utils.signals import block_signals
from echomq.app import state_of
from echomq.connector.credentials import CREDENTIALS_VARIABLE, ImportedCallback
from echomq.connector.options import DURABILITY_VARIABLE, VERSION_VARIABLE, format_durability
from echomq.contrib.django.conf import CHECKS_VARIABLE, get_app, get_settings, is_misplaced
from echomq.errors import EchoMQError

_TARGET: Final = "echomq.contrib.django.worker:app"
_CREDENTIALS: Final = "echomq.contrib.django.conf:get_project_credentials"
_UNLISTED_VARIABLES: Final = {"worker": ["ECHOMQ_RELEASE"], "dashboard": ["ECHOMQ_DASHBOARD_PASSWORD"]}
"""The commands that are configured with variables, and those of their variables that are not an option."""


class Command(BaseCommand):
    """Replaces this process with `echomq`.

    `echomq worker` becomes a supervisor that only starts the worker processes, and must not hold the project in memory.
    """

    help = "Run an echomq command with this project's settings. For details, run `echomq COMMAND --help`."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Accept any `echomq` command line."""
        parser.add_argument("command", help="worker, job, queue, lane, schedule, doctor, ...")
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="The command's arguments.")

    def handle(self, *_: Any, command: str, arguments: list[str], **options: Any) -> None:
        """Run the command."""
        if not getattr(self, "_called_from_command_line", True):
            raise CommandError("echomq replaces the current process, so it cannot be run with call_command().")
        # Django has already applied --settings and --pythonpath, wherever they appear.
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--settings")
        parser.add_argument("--pythonpath")
        parser.add_argument("--skip-checks", action="store_true")
        django_options, arguments = parser.parse_known_args(arguments)
        _check_prefixed_options(command, arguments)
        is_job_debug = command == "job" and arguments[:1] == ["debug"]
        has_cron = any(argument.partition("=")[0] == "--cron" for argument in arguments)
        if command == "schedule" and arguments[:1] == ["add"] and has_cron and settings.TIME_ZONE:
            arguments[1:1] = ["--timezone", settings.TIME_ZONE]  # If the user passes the option too, the last one wins.
        if command == "worker":
            environ, arguments = _worker_environ(), [_TARGET, *arguments]
            environ[CHECKS_VARIABLE] = "" if django_options.skip_checks else "1"
        elif command == "outbox" or is_job_debug:
            environ = _worker_environ() | {"ECHOMQ_APP": _TARGET}
        else:
            environ = _server_environ()
        os.environ.update(environ)
        is_single_process = "--single-process" in arguments or "ECHOMQ_SINGLE_PROCESS" in os.environ
        if IS_WINDOWS or is_job_debug or (command == "worker" and is_single_process):
            # Run the command in this process. Windows cannot replace a process. `job debug` and `--single-process` are
            # meant for a debugger or a coverage tool, which is attached to this process.
            sys.argv[1:] = [command, *arguments]
            runpy.run_module("echomq", run_name="__main__")
            return
        sys.stdout.flush()
        sys.stderr.flush()
        with contextlib.suppress(psutil.Error):  # The settings are read again, and may have removed a variable.
            environ = psutil.Process().environ() | environ
        environ |= os.environ
        with block_signals() if command == "worker" else contextlib.nullcontext():
            os.execve(sys.executable, [sys.executable, "-m", "echomq", command, *arguments], environ)  # noqa: S606


def _check_prefixed_options(command: str, arguments: list[str]) -> None:
    """Refuse a setting named like a variable of the command, such as `ECHOMQ_QUEUES`, unless it is in effect."""
    if command not in _UNLISTED_VARIABLES or not any(name.startswith("ECHOMQ_") for name in dir(settings)):
        return
    from typer.main import get_group  # noqa: PLC0415 - slow, and most projects have no such setting

    from echomq.cli.app import create_app  # noqa: PLC0415 - likewise

    given = {argument.partition("=")[0] for argument in arguments}
    defaults: dict[str, object] = dict.fromkeys(_UNLISTED_VARIABLES[command])
    for option in get_group(create_app(command)).commands[command].params:
        # The project's settings supply the options that select the server.
        if isinstance(option.envvar, str) and option.name not in ("url", "namespace") and given.isdisjoint(option.opts):
            defaults[option.envvar] = option.default
    for name, default in defaults.items():
        if is_misplaced(name, os.environ.get(name, default)):
            raise CommandError(f"The setting {name} has no effect. Use the environment variable {name}.")


def _server_environ() -> dict[str, str]:
    """Return the variables that have the application's server and keys. Unlike arguments, `ps` hides them."""
    app, keys = get_app(), get_settings().get("ENCRYPTION_KEYS")
    values = {
        DURABILITY_VARIABLE: format_durability(state_of(app).session.durability),
        "ECHOMQ_ENCRYPTION_KEYS": keys if isinstance(keys, str | None) else ",".join(keys),
        "ECHOMQ_URL": state_of(app).session.address.url,
        "ECHOMQ_NAMESPACE": app.namespace or "",
        VERSION_VARIABLE: state_of(app).session.options.version,
        "ECHOMQ_HOME": getattr(settings, "ECHOMQ", {}).get("HOME"),
    }
    environ = {name: str(value) for name, value in values.items() if value is not None}
    if (address := state_of(app).session.address).url is None:
        with contextlib.suppress(EchoMQError):  # `echomq` does not see the settings that allow the embedded server.
            address.check_fallback()
            environ["ECHOMQ_EMBEDDED"] = "1"
    if (callback := state_of(app).session.sync.credentials) is not None:
        environ |= _worker_environ()
        # If the callback comes from the settings and not from the environment, `echomq` must load Django to call it.
        if callback != ImportedCallback(os.environ.get(CREDENTIALS_VARIABLE, "")):
            environ[CREDENTIALS_VARIABLE] = _CREDENTIALS
    return environ


def _worker_environ() -> dict[str, str]:
    """Return the variables that let another interpreter load this project."""
    if not settings.SETTINGS_MODULE:
        raise CommandError("The worker needs a settings module. Set DJANGO_SETTINGS_MODULE.")
    # Tasks inherit PYTHONPATH and may start a different Python, so leave out this interpreter's own directories.
    own = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    paths = [Path(entry).absolute() for entry in sys.path]
    added = [str(path) for path in paths if path.exists() and not any(map(path.is_relative_to, own))]
    return {"DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE, "PYTHONPATH": os.pathsep.join(added)}
