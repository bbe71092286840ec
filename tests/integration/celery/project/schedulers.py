"""Schedulers that record each time they are set up."""

from celery.beat import PersistentScheduler, Scheduler

from shop import record


class Recording:
    def setup_schedule(self):
        record("set-up", type(self).__name__)
        super().setup_schedule()


class FileScheduler(Recording, PersistentScheduler):
    pass


class OtherScheduler(Recording, Scheduler):
    pass
