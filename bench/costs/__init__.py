"""The cost of each feature, which `bench/features.py` measures.

`cases` lists what is measured, on the inputs in `values`. `apps` has each case's work, for echomq and for the other
queues. `deployment` runs one application with its `producer`, and takes samples. `measure` makes rows of the samples,
`report` stores and prints the rows, and `page` formats them for the documentation.
"""
