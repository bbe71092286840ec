"""`echomq job debug`, which calls a stored job's task in the foreground."""

from typing import Annotated

import typer

from echomq.cli.base import command
from echomq.cli.commands.job.common import group
from echomq.cli.options import JobArgument, YesOption


@command(
    group,
    examples=[
        "echomq job debug JOB0NgWefAEJfs --app tasks:app",
        "echomq job debug mail JOB0NgWefAEJfs --app proj.celery:app --pdb --yes",
    ],
)
def debug(
    target: JobArgument,
    *,
    app_target: Annotated[
        str,
        typer.Option(
            "--app", envvar="ECHOMQ_APP", metavar="APP", help="The EchoMQ or Celery application, as module:attribute."
        ),
    ],
    post_mortem: Annotated[bool, typer.Option("--pdb", help="Open the debugger where the task raises.")] = False,
    yes: YesOption = False,
) -> None:
    """Run a job's task in this process, where breakpoint() works.

    Its side effects are real, including the jobs that it enqueues. The stored job does not change, so a worker may
    still run it. Timeouts, limits and retries do not apply.
    """
    from echomq.cli.commands.job.foreground import debug_job  # noqa: PLC0415 - slow to import

    debug_job(target, app_target, post_mortem=post_mortem, yes=yes)
