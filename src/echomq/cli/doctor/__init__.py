"""Server diagnostics for `echomq doctor`.

`collect` queries the server and returns a `ServerSnapshot`. The `*_checks` modules are pure functions from a snapshot
to a `Finding`, and `diagnose` runs them in display order.
"""
