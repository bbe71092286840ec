"""Controlling a whole queue: pause, resume, limit, drain and obliterate."""
