"""The CLI commands, one function each. A function's docstring is its help text."""
