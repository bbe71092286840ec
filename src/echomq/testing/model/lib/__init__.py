"""Logic shared by several transitions."""
