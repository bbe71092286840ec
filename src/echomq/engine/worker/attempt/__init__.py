"""One attempt of a job: its state machine, its lease and its outcome. Nothing here performs I/O."""
