"""Controlling a whole queue: pause, resume, limit, shard, drain and obliterate."""
