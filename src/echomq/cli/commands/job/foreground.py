"""The implementation of `echomq job debug`, which runs a stored job's task in the foreground.

A developer uses the command to reproduce a failure under a debugger. The stored job is only read, but the task's side
effects are real, so the user has to confirm. The result, output and traceback are printed with secrets hidden.

This code imports much of the worker. It is separate from `debug.py` so that other job commands start quickly.
"""

import faulthandler
import traceback
from bdb import BdbQuit
from collections.abc import Callable
from functools import partial
from typing import Any

from echomq._redaction import Redactor
from echomq.app import EchoMQ
from echomq.cli.commands.job.common import find_job, resolve_target
from echomq.cli.exit_codes import CommandError, ExitCode
from echomq.cli.output import confirm, notice, print_lines
from echomq.engine.tasks.retry import Snooze, Suspend, unwrap_step_error
from echomq.engine.tasks.states import JobState
from echomq.engine.worker.telemetry.log import finish_logging_setup
from echomq.engine.worker.tracebacks import user_traceback
from echomq.features.task_processes.subprocesses import export_process_index
from echomq.serialization.envelope import find_undecrypted, is_unauthenticated
from echomq.serialization.secrets import find_withheld, name_removed_secrets, redactor_for
from echomq.supervisor.config import LogFormat
from echomq.supervisor.log_config import configure_logging
from echomq.supervisor.worker_process.loader import import_target, is_celery_app, load_app
from echomq.tasks import JobRecord
from echomq.wiring.foreground import Outcome, run_in_foreground


def debug_job(target: list[str], app_target: str, *, post_mortem: bool, yes: bool) -> None:
    """Load the application, run the job's task and print the outcome."""
    configure_logging(LogFormat.TEXT, "info", log_completed=False)
    faulthandler.enable(file=2)
    # The application may read `ECHOMQ_PROCESS_INDEX`, which a worker would have set.
    export_process_index()
    if is_celery_app(loaded := import_target(app_target)):
        _report(*_run_celery_task(loaded, target, yes=yes), post_mortem=post_mortem)
        return
    with load_app(app_target) as app:
        job = _select_job(app, target, is_celery=False, yes=yes)
        with run_in_foreground(app, job, partial(_print_output, job.task)) as outcome:
            _report(job.task, outcome, post_mortem=post_mortem)


def _run_celery_task(celery: Any, target: list[str], *, yes: bool) -> tuple[str | None, Outcome]:
    from echomq.contrib.celery import foreground, migration  # noqa: PLC0415 - requires the extra

    job = _select_job(migration.find_app(celery), target, is_celery=True, yes=yes)
    call, redactor = foreground.prepare_call(celery, job.payload), redactor_for(job.payload, Redactor())
    finish_logging_setup()
    try:
        return job.task, Outcome(call(), redactor=redactor)
    except Exception as error:
        return job.task, Outcome(error=error, redactor=redactor)


def _select_job(app: EchoMQ, target: list[str], *, is_celery: bool, yes: bool) -> JobRecord:
    """Find the job, check that its call can be run, and have the user agree."""
    job = find_job(app, *resolve_target(app, target)).record
    if job.payload is None or (is_celery and job.state is JobState.COMPLETED):
        raise CommandError(f"job {job.job_id} is {job.state}, and its arguments are not stored")
    if find_withheld(job.payload):
        names = ", ".join(name_removed_secrets(job.payload))
        raise CommandError(f"job {job.job_id} has completed, so its secret arguments have been deleted: {names}")
    if undecrypted := find_undecrypted(job.payload):
        raise undecrypted
    if app.registry.keyring.expects_encryption and is_unauthenticated(job.payload):
        raise CommandError(f"job {job.job_id} is not encrypted, so it may be forged; to run it, add `none` to the keys")
    # Only the job of a Celery task has an external id. The kind of application must match the kind of job.
    if is_celery != (job.external_id is not None):
        kind = "EchoMQ" if is_celery else "Celery"
        raise CommandError(f"job {job.job_id} needs its {kind} application as --app", ExitCode.USAGE)
    is_finished = job.state in (JobState.DEAD, JobState.COMPLETED, JobState.CANCELLED)
    notice(
        f"the task's side effects are real. Job {job.job_id} on {app.server} is {job.state} and will not be changed"
        f"{'' if is_finished else ', so a worker may run it too'}"
    )
    confirm(f"run {job.task!r} in this process", yes=yes)
    return job


def _print_output(task: str | None, type_name: str, value: object, redactor: Redactor) -> None:
    name = type_name if type_name in ("log", "progress") else "output"
    print_lines([f"{type_name}: {_redact(task, name, value, redactor, to_text=str)}"])


def _redact(
    task: str | None, name: str, value: object, redactor: Redactor | None, *, to_text: Callable[[object], str]
) -> str:
    """Format a value as text with its secrets hidden.

    The redactor and its hook get the original value, so that they can hide fields by name. The text is searched for
    secrets again afterwards, because `str` or `repr` can reveal what an object contains.
    """
    redactor = redactor or Redactor()
    return redactor.hide(to_text(redactor.value(task, name, value)))


def _report(task: str | None, outcome: Outcome, *, post_mortem: bool) -> None:
    if outcome.error is None:
        print_lines([f"returned {_redact(task, 'result', outcome.value, outcome.redactor, to_text=repr)}"])
        return
    error = unwrap_step_error(outcome.error) or outcome.error
    if isinstance(error, KeyboardInterrupt | BdbQuit):
        raise KeyboardInterrupt
    # The task has not failed, but wants to continue later. `Suspend` is the kind of `Snooze` that a waiting step
    # raises.
    if isinstance(error, Snooze):
        reason = "has asked to run later"
        if isinstance(error, Suspend):
            reason = f"waits at step {_redact(task, 'step', error.wait.step, outcome.redactor, to_text=repr)}"
        raise CommandError(f"the task {reason}, and only a worker can continue it")
    trace = user_traceback(error.__traceback__)
    text = "".join(traceback.format_exception(type(error), error, trace)).rstrip("\n")
    notice(f"the task has raised an exception\n{_redact(task, 'error', text, outcome.redactor, to_text=str)}")
    if post_mortem and trace is not None:
        import pdb  # noqa: PLC0415 - no other command needs it

        pdb.post_mortem(trace)
    raise CommandError("the task failed; the stored job is unchanged", ExitCode.FAILED)
