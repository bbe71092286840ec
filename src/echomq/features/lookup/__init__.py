"""Open a job or workflow by its id alone, for `EchoMQ.handle`."""
