"""One application per job queue, each imported in an environment where that queue is installed.

The queue's own command runs the worker, and `peers.producer` enqueues. An application registers `workload.FUNCTION` as
its task and defines:

- `send(payload)`, which enqueues one job and waits for the reply.
- `send_many(payloads)`, if the queue has a bulk API.
- `connect()`, an async context manager, if the two functions above are async.
- `senders`, if it takes part in the steady state: a function like `send` for each queue or lane.

The modules `*_workflows` belong to `bench/workflows.py`.
"""
