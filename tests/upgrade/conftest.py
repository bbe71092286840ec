"""The tests in `last_release/` need the Git history, so only `make test-upgrade` runs them."""

collect_ignore = ["last_release"]
