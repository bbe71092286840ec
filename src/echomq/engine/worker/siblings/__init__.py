"""How the worker processes of one `echomq worker` command, called *siblings*, divide its slots and its jobs."""
