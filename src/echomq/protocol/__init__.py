"""The EchoMQ protocol: ids, keys, transitions and verdicts. Performs no network I/O."""
