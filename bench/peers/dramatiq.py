"""Dramatiq. Tuned, it has no middleware."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from peers.workload import FUNCTION, IS_TUNED, URL

dramatiq.set_broker(RedisBroker(url=URL, middleware=[] if IS_TUNED else None))
send = dramatiq.actor(FUNCTION, actor_name="work").send
