"""The application that commands use, and warnings about queue and lane names that may be mistyped.

Queues and lanes are created implicitly, so a command on a mistyped name succeeds without affecting the intended target.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from difflib import get_close_matches
from functools import partial
from itertools import islice
from typing import Final, get_args

from echomq.app import EchoMQ, state_of
from echomq.cli.exit_codes import CommandError
from echomq.cli.output import notice
from echomq.connector.options import DURABILITY_VARIABLE, Durability, DurabilityLevel, select_durability
from echomq.engine.tasks.states import LISTED_STATES
from echomq.errors import EchoMQError, ValidationError
from echomq.features.audit.entries import Actor, acting_as
from echomq.protocol.ids import JobId
from echomq.protocol.lanes.records import LaneInfo

_MAX_COMPARED_LANES: Final = 5_000  # Reading and comparing this many takes about 250 ms.


@contextmanager
def open_app(
    url: str | None, namespace: str | None, *, adds_jobs: bool = False, only_reads: bool = False
) -> Iterator[EchoMQ]:
    """Connect to the server as an operator.

    Commands have no application, so they adopt the stored shard counts. Unless `ECHOMQ_DURABILITY` is set, those that
    write also adopt the workers' durability level, so that a failover does not undo an operator's cancellation.

    Only a command that adds jobs warns about falling back to the embedded server, where no worker may see them. The
    others name the server when they do not find their target.
    """
    environ = os.environ if adds_jobs else {"ECHOMQ_EMBEDDED": "1", **os.environ}
    create_app = partial(EchoMQ, url, namespace=namespace, shards="stored", environ=environ)
    with ExitStack() as stack:
        app = stack.enter_context(create_app().open())
        adopts_level = not (only_reads or environ.get(DURABILITY_VARIABLE))
        if adopts_level and (durability := _find_workers_durability(app)).level != "memory":
            app = stack.enter_context(create_app(durability=durability).open())
        with acting_as(Actor.local("cli")):
            yield app


def select_app(target: str | None, url: str | None, namespace: str | None) -> EchoMQ:
    """Return the application of a command with an optional APP, without connecting, as the server may be down."""
    if target is None:
        return EchoMQ(url, namespace=namespace)
    for option, value, variable in (("--url", url, "ECHOMQ_URL"), ("--namespace", namespace, "ECHOMQ_NAMESPACE")):
        if value and value != os.environ.get(variable):
            raise ValidationError(f"{option} cannot be combined with APP, which has its own")
    from echomq.supervisor.worker_process.loader import load_app  # noqa: PLC0415 - most commands load no application

    return load_app(target)


def _find_workers_durability(app: EchoMQ) -> Durability:
    """Return the highest level that a running worker reports, or "memory" if that is not known."""
    levels = [Durability("memory")]
    with suppress(EchoMQError):  # The command may not need the reports, or the cluster node that has them.
        levels += [select_durability({DURABILITY_VARIABLE: each.durability}) for each in app.inspector().workers()]
    return max(levels, key=lambda each: (get_args(DurabilityLevel).index(each.level), each.replicas or 0))


def suggestion(name: str, candidates: Iterable[str]) -> str:
    """Return a "did you mean" suffix for a message, or an empty string if no other name is similar."""
    matches = get_close_matches(name, [candidate for candidate in candidates if candidate != name], n=1)
    return f" (did you mean {matches[0]}?)" if matches else ""


def warn_if_queue_unknown(app: EchoMQ, queue: str) -> bool:
    """Print a warning and return True if the queue is empty and not registered. Call this before writing to it."""
    inspector = app.inspector()
    if any(app.jobs(queue).counts().by_name.values()) or inspector.queue_info(queue).lanes:
        return False
    try:
        names = inspector.queues()
    except EchoMQError:  # In a cluster, the registry is on another node.
        names = []
    if queue in names:
        return False
    hint = f"; to select a state, write state:{queue}" if queue in LISTED_STATES else suggestion(queue, names)
    notice(f"queue {queue} has no data on {app.server}{hint}")
    return True


def is_lane_known(app: EchoMQ, queue: str, info: LaneInfo) -> bool:
    """Return whether the lane has jobs or settings."""
    return info.is_in_use or bool((limits := app.lanes(queue).get_limits(info.lane)).own or limits.paused_until_ms)


def warn_if_lane_unknown(app: EchoMQ, queue: str, info: LaneInfo) -> bool:
    """Print a warning and return True if the lane has neither jobs nor settings."""
    if is_lane_known(app, queue, info):
        return False
    names = [other.lane for other in islice(app.lanes(queue).list_all(), _MAX_COMPARED_LANES)]
    notice(f"lane {info.lane} of queue {queue} has no jobs or settings{suggestion(info.lane, names)}")
    if not names:
        warn_if_queue_unknown(app, queue)
    return True


def job_not_found(app: EchoMQ, queue: str | None, job_id: JobId | str) -> CommandError:
    """Create the error for a missing job. It names the server, in case the URL is the mistake."""
    if isinstance(job_id, JobId) and (move := state_of(app).backend.sync.describe_move(job_id, queue)):
        return CommandError(f"job {move}")
    if queue is None:
        hint = "if its queue is missing from `echomq queue list`, name the queue before the id"
        return CommandError(f"job {job_id} not found in any registered queue on {app.server}; {hint}")
    return CommandError(f"job {job_id} not found in queue {queue} on {app.server}")
