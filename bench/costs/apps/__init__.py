"""The applications that do each case's work. Each module is imported by a worker command, and by `costs.producer`.

A module calls `declare` with its functions. Each takes a case, declares the tasks that it needs, and returns a `Work`.
"""
