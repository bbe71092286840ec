"""One benchmark script per job queue, each run in an environment where that queue is installed.

    python -m peers.NAME ROLE ADDRESS COUNT

Each role prints its result as a final line of JSON:

- `bulk` enqueues COUNT jobs with the fastest available API: `{"seconds": s}`.
- `single` enqueues sequentially, waiting for each reply: `{"seconds": s}`.
- `send` is like `single`, but pauses between jobs and puts a timestamp in each payload.
- `work` runs a worker for COUNT jobs: `{"seconds": s}`, from the first job to the last.
- `idle` prints `ready`, runs a worker, and reports the latency from `send` to the handler: `{"ms": [...]}`.

Payloads are 64 bytes. Handlers only count their calls.
"""
