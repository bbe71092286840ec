"""One application per job queue, each imported in an environment where that queue is installed.

The queue's own command runs the worker, and `peers.producer` enqueues. An application registers `workload.FUNCTION` as
its task and defines:

- `send(payload)`, which enqueues one job and waits for the reply.
- `send_many(payloads)`, if the queue has a bulk API.
- `senders`, if it has lanes: a function like `send` for each lane.

The modules `*_models` and `embedding` belong to `bench/models.py`.
"""
