"""A *notice* asks a worker to run the middleware hooks for a job that the server itself has created or deleted.

See docs/protocol/notices.md.
"""
