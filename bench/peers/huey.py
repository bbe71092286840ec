"""Huey. Tuned, it stores no results."""

from huey import RedisHuey

from peers.workload import FUNCTION, IS_TUNED, URL

huey = RedisHuey("bench", url=URL, results=not IS_TUNED)
send = huey.task(name="work")(FUNCTION)
