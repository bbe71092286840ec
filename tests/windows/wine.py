"""Runs these tests under Wine, against a server on the host. `make test-windows` installs what it needs.

Usage: python -m tests.windows.wine DIRECTORY [PYTEST ARGUMENTS]
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.servers import valkey_server

_INSTALL = "install --quiet --no-index --no-compile --no-deps --no-build-isolation --no-warn-script-location ."


def main(directory: Path, arguments: list[str]) -> int:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "ECHOMQ_", "PIP_"))}
    environ |= {"WINEPREFIX": str(directory / "wine"), "WINEDEBUG": "-all", "LC_ALL": "C.UTF-8"}
    # Wine 8 crashes when the `platform` module queries WMI. Its debugger would then wait for a click.
    environ["WINEDLLOVERRIDES"] = "wbemprox,winedbg.exe,winemenubuilder.exe="
    python = str(directory / "python" / "python.exe")

    def wine(*command: str, **variables: str) -> int:
        # Python fails to start under Wine unless its standard streams are pipes or a terminal.
        pipe = subprocess.PIPE
        with subprocess.Popen(
            ["wine", *command], env=environ | variables, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, bufsize=0
        ) as process:
            assert process.stdout is not None
            with open(sys.stdout.fileno(), "wb", buffering=0, closefd=False) as output:
                shutil.copyfileobj(process.stdout, output)
        return process.returncode

    with valkey_server(tcp=True, persistent=True) as server:
        return (
            wine("winecfg", "-v", "win10")
            or wine(python, "-m", "pip", *_INSTALL.split(), ECHOMQ_BUILD_ASSETS="no")
            or wine(python, "-m", "pytest", "tests/windows", *arguments, ECHOMQ_TEST_URL=server.tcp_url)
        )


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), sys.argv[2:]))
