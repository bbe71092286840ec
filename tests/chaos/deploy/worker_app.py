"""The module that `echomq worker` and its task processes load."""

import os
from pathlib import Path

from tests.chaos.deploy.application import Application

_url, _directory, _version, _name = (os.environ[f"CHAOS_{name}"] for name in ("URL", "DIRECTORY", "VERSION", "NAME"))
application = Application(_url, Path(_directory), int(_version), _name)
app = application.app
