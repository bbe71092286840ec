"""A result backend whose chords use a plain counter, as the cache and Django database backends do."""

import redis
from celery.backends.base import KeyValueStoreBackend


class CountingBackend(KeyValueStoreBackend):
    implements_incr = True

    def __init__(self, url, **kwargs):
        super().__init__(**kwargs)
        self.client = redis.Redis.from_url(url, socket_timeout=None)
        self.get, self.mget, self.set, self.delete = (
            self.client.get,
            self.client.mget,
            self.client.set,
            self.client.delete,
        )

    def incr(self, key):
        self.client.rpush("events:counter", "counted")
        return self.client.incr(key)
