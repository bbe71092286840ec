"""Rate limits, lane limits, backlog limits and timed pauses. See docs/protocol/limits.md and backlog.md.

A rate limit is a token bucket that claims consult, so a job that has to wait keeps its place and uses no attempt. A
*lane* is a partition of a queue, such as a tenant. A lane at its limit leaves the list of lanes that claims examine
until it may start a job, so claims do not get slower with the number of such lanes.
"""
