"""A *notice* is a hook request: it reports a job that the middleware would not see otherwise.

See docs/protocol/notices.md.
"""
