"""The checks of `echomq doctor`.

`collect` queries one server and returns a `ServerSnapshot`, and `deployment` does so for every node. Most `*_checks`
modules hold pure functions from a snapshot to a `Finding`, which `diagnose` runs in display order. The exceptions are
`key_checks` and `queue_checks`, which query the server themselves and are called directly by the command.
"""
