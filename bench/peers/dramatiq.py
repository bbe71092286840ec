"""Dramatiq. Tuned, it has no middleware."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from peers.workload import FUNCTION, IS_TUNED, QUEUE_NAMES, URL

dramatiq.set_broker(RedisBroker(url=URL, middleware=[] if IS_TUNED else None))
send = dramatiq.actor(FUNCTION, actor_name="work").send
senders = [dramatiq.actor(FUNCTION, actor_name=name, queue_name=name).send for name in QUEUE_NAMES[1:]] + [send]
