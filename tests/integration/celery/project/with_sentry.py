"""For the transport option `app`. Importing it starts Sentry, also in the sidecar, as Django's settings would."""

from packages import app, start_sentry

from echomq import EchoMQ

start_sentry()
mq = EchoMQ(app.conf.broker_url)
