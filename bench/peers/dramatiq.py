"""Dramatiq."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from peers.workload import FUNCTION, URL

dramatiq.set_broker(RedisBroker(url=URL))
send = dramatiq.actor(FUNCTION, actor_name="work").send
