"""Gates, which enforce the limits of tasks and keys. See docs/protocol/gates.md."""
