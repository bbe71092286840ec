"""`echomq task list`, and what the `echomq queue` commands do with `--task`.

`pause`, `resume` and `set_limits` are not commands themselves. `echomq queue pause mail --task shop.send`, for example,
calls `pause`. A task's limits are either *declared* in its code or set by an operator, and both kinds apply.
"""

from typing import Annotated, Any

import typer

from echomq.app import EchoMQ
from echomq.cli.base import command, command_group
from echomq.cli.commands import key as key_commands
from echomq.cli.limits import format_limit_value
from echomq.cli.lookup import open_app, suggestion, warn_if_queue_unknown
from echomq.cli.options import JsonOption, NamespaceOption, RevealOption, UrlOption
from echomq.cli.output import Record, format_seconds, format_table, notice, print_lines, print_record, print_table
from echomq.engine.tasks.options.naming import check_task_name
from echomq.errors import ValidationError
from echomq.features.admin.workers.activity import TaskStats
from echomq.features.limits.options import check_task_limits
from echomq.features.limits.reports import TaskLimitInfo

group = command_group("task", "Inspect tasks. To pause or limit one, pass --task to a queue command.")


@command(group, "list", examples=["echomq task list", "echomq task list webhooks --paused-keys --json"])
def list_tasks(
    queue: Annotated[str | None, typer.Argument(metavar="[QUEUE]", help="By default, all queues.")] = None,
    *,
    paused_keys: Annotated[
        bool, typer.Option("--paused-keys", help="List the queue's paused keys instead, by the end of their pause.")
    ] = False,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Maximum number of paused keys to show.")] = 50,
    cursor: Annotated[str | None, typer.Option(metavar="TEXT", help="Continue after a page of paused keys.")] = None,
    reveal: RevealOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """List the run time and CPU time of tasks in the last hour, and the tasks that are paused or limited.

    The task that has used the most CPU time comes first. The CPU time of async tasks is not measured. The limits are
    those that an operator has set, and each `Limit` that workers have used.
    """
    if paused_keys and queue is None:
        raise ValidationError("--paused-keys requires QUEUE")
    with open_app(url, namespace, only_reads=True) as app:
        if paused_keys and queue is not None:
            key_commands.print_page(app, queue, limit, cursor, reveal=reveal, json=json)
            return
        queues = app.inspector().queues() if queue is None else [queue]
        rows = [_row(name, info, json=json) for name in queues for info in app.jobs(name).get_task_limits()]
        stats = sorted(app.inspector().task_stats(queue), key=lambda each: each.cpu_time or 0, reverse=True)
    statistics = [_statistics_row(each, json=json) for each in stats]
    if statistics and not json:
        print_lines([*format_table(statistics), ""])
    print_table("tasks", rows, {"statistics": statistics}, json=json)
    if not rows and not json:
        notice("no task is paused or limited; `echomq workers list --json` shows the tasks that each worker knows")


def pause(app: EchoMQ, queue: str, task: str, *, json: bool) -> None:
    """Pause a task."""
    is_unknown = _warn_if_task_unknown(app, queue, check_task_name(task))
    app.jobs(queue).pause_task(task)
    _print_rule(app, queue, task, json=json)
    if is_unknown:
        notice(f"applied anyway; undo with `echomq queue resume {queue} --task {task}`")


def resume(app: EchoMQ, queue: str, task: str, *, json: bool) -> None:
    """Resume a paused task."""
    jobs = app.jobs(queue)
    if not jobs.resume_task(check_task_name(task)):
        paused = [info.task for info in jobs.get_task_limits() if info.paused]
        notice(f"task {task} was not paused in queue {queue}{suggestion(task, paused)}")
    _print_rule(app, queue, task, json=json)


def set_limits(app: EchoMQ, queue: str, task: str, changes: dict[str, Any], *, json: bool) -> None:
    """Change a task's limits, and print them."""
    check_task_limits(changes)
    _warn_if_task_unknown(app, queue, check_task_name(task))
    if changes:
        app.jobs(queue).set_task_limits(task, **changes)
    _print_rule(app, queue, task, json=json)


def _warn_if_task_unknown(app: EchoMQ, queue: str, task: str) -> bool:
    """Print a warning and return True if the task name or the queue name may be mistyped.

    Running workers report the tasks that they know. If the queue has no such reports, only its own name can be checked.
    """
    names = {name for worker in app.inspector().workers(queue) for name in (*worker.tasks, *worker.aliases)}
    if not names:
        return warn_if_queue_unknown(app, queue)
    if task not in names:
        notice(f"no worker of queue {queue} knows the task {task}{suggestion(task, names)}")
    return task not in names


def _print_rule(app: EchoMQ, queue: str, task: str, *, json: bool) -> None:
    """Print the pause and limits that an operator has set for a task, without those declared in code."""
    rules = [info for info in app.jobs(queue).get_task_limits() if info.task == task and not info.is_declared]
    print_record(_row(queue, rules[0] if rules else TaskLimitInfo(task=task), json=json), json=json)


def _statistics_row(stats: TaskStats, *, json: bool) -> Record:
    row: Record = {
        "queue": stats.queue,
        "task": stats.task,
        "completed": stats.completed,
        "failed": stats.failed,
        "run_time": format_seconds(stats.run.count * stats.run.mean if stats.run else None, json=json),
        "cpu_time": format_seconds(stats.cpu_time, json=json),
    }
    if json:
        row["cpu_attempts"] = stats.cpu_attempts
    elif stats.cpu_time is None:
        row["cpu_time"] = "not measured"
    elif stats.run and stats.cpu_attempts < stats.run.count:
        # The CPU time was only measured for some of the attempts.
        row["cpu_time"] = f"at least {row['cpu_time']}"
    return row


def _row(queue: str, info: TaskLimitInfo, *, json: bool) -> Record:
    return {
        "queue": queue,
        "task": info.task,
        "set_by": "code" if info.is_declared else "operator",
        "paused": info.paused,
        **{name: format_limit_value(value, json=json) for name, value in info.values.items()},
        "quota": list(info.quota) if json else ", ".join(info.quota) or None,
        "cost_quota": list(info.cost_quota) if json else ", ".join(info.cost_quota) or None,
        "ordered": info.ordered,
        "blocked": info.blocked,
    }
