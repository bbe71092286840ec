"""Tells what a signal handler raises from what is wrong with a value: both may come while the value is checked."""

import signal

__all__ = ["reraise_if_from_signal_handler"]


def reraise_if_from_signal_handler(error: Exception) -> None:
    """Raise it again if a signal handler has raised it, as the time limit of a request does: it is not the value's."""
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in handlers:
            raise error
        trace = trace.tb_next
