"""Dramatiq. Tuned, it has no middleware."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from peers.workload import BACKOFF_S, FUNCTION, IS_TUNED, QUEUE_NAMES, RAISES, URL

dramatiq.set_broker(RedisBroker(url=URL, middleware=[] if IS_TUNED else None))
send = dramatiq.actor(FUNCTION, actor_name="work", **({"min_backoff": BACKOFF_S * 1000} if RAISES else {})).send
senders = [dramatiq.actor(FUNCTION, actor_name=name, queue_name=name).send for name in QUEUE_NAMES[1:]] + [send]
