"""Logic shared by the model transitions."""
