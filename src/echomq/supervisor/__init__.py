"""The process around a `Worker`, as run by `echomq worker`: signals, supervision, health checks and logging.

Start reading at `supervisor`. The code that runs in the processes that it starts is in `worker_process`.
"""
