"""Sets up Django in a process that a task has started with `multiprocessing`, which runs this as its main module."""

import django

django.setup()
