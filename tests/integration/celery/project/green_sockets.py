"""The application of shop.py, in a module that patches sockets but not threads, as importing grequests does."""

from gevent import monkey

monkey.patch_all(thread=False, select=False)

from shop import mq  # noqa: E402, F401
