"""echomq's task."""

from echomq.contrib.django import task
from peers.website import services

work = task(name="work", max_attempts=1)(services.work)


@task(name="isolated", reuse_process=False)
def isolated(seconds: float) -> None:
    """Run the task in a new process, as RQ does."""
    services.work(seconds)
