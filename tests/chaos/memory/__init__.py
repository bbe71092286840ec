"""The memory scenario: one `echomq worker` command under a memory limit."""
