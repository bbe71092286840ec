"""The `echomq` command. `main` is the entry point, and `app` assembles the commands defined in `commands`."""
