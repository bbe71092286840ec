"""Entry point for `python -m echomq`."""

from echomq.cli.main import run

if __name__ == "__main__":
    run()
