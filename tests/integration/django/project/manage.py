#!/usr/bin/env python
"""Django's command-line utility."""

import multiprocessing
import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    multiprocessing.set_start_method("spawn")  # Django 5.2 cannot run tests in parallel with the default, forkserver.
    execute_from_command_line(sys.argv)
