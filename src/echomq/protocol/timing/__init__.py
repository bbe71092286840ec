"""Schedule triggers and misfire policies, as pure functions of Unix timestamps.

Lua scripts can compute interval ticks but have no time zone data, so cron ticks are always computed here.
"""
