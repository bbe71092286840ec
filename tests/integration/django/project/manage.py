#!/usr/bin/env python
"""Django's command-line utility."""

import multiprocessing
import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    if sys.version_info >= (3, 14):  # Django 5.2 cannot run tests in parallel with the default, forkserver.
        multiprocessing.set_start_method("spawn")
    execute_from_command_line(sys.argv)
