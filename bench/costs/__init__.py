"""The cost of each feature, which `bench/features.py` measures.

`cases` lists what is measured, on the inputs in `values`. `apps` has each case's work, for echomq and for the other
queues. `deployment` runs one application and takes samples, `measure` makes rows of the samples, and `report` stores
and formats the rows.
"""
