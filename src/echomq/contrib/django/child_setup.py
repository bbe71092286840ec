"""Sets up Django in a process that a task has started with `multiprocessing`, which runs this as its main module."""

import django

if __name__ == "__mp_main__":
    django.setup()
