"""One attempt of a job: its state machine and its outcome. Nothing here performs I/O."""
