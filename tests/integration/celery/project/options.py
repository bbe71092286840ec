"""Adds tasks with the options that test_options.py compares to the application in shop.py."""

from kombu import Exchange, Queue

from shop import RecordingTask, app, client, record, variant

variant("expected", throws=(ValueError,))
variant("expected_late", throws=Exception, acks_late=True)
variant("expected_at_last", throws=(ValueError,), autoretry_for=(ValueError,), max_retries=2, default_retry_delay=0)
variant("unexpected", throws=(KeyError,))
variant("limited", base=RecordingTask, throws=Exception, time_limit=0.3)
variant("soft", soft_time_limit=0.3)
variant("tracked", track_started=True)
variant("ignored", ignore_result=True, store_errors_even_if_ignored=True)
variant("expiring", expires=0.01)
if app.conf.task_default_exchange == "shop":
    app.conf.task_queues = [
        Queue(name, Exchange("shop", "topic"), key) for name, key in [("main", "main.all"), ("mail", "mail.*")]
    ]


@app.task(name="note")
def note(label):
    record("order", label)


@app.task(name="hold")
def hold():
    record("order", "hold")
    client.blpop("go")


@app.task(name="delivery", bind=True)
def delivery(self):
    return [self.request.delivery_info[name] for name in ("exchange", "routing_key", "priority")]


@app.task(name="send")
def send(name, *args):
    """Send a task with the options of its definition, which the test's producer does not know."""
    return app.tasks[name].apply_async(args, countdown=0.05).id
