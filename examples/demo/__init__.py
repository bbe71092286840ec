"""Process real files, kill a worker midway and verify every result. Start at `scenario`."""
