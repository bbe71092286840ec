"""Tasks that use a known amount of CPU time, however busy the machine is."""

import asyncio
import os
import subprocess
import sys
import threading
import time

from echomq import BatchItem, EchoMQ

app = EchoMQ()
CPU_S = 0.2
_HAS_COMPUTED = threading.Event()


def burn(share: float = 1) -> None:
    end = time.thread_time() + CPU_S * share
    while time.thread_time() < end:
        pass


@app.task(name="computes", executor="thread")
def computes() -> None:
    burn()
    _HAS_COMPUTED.set()


@app.task(name="sleeps", executor="thread")
def sleeps() -> None:
    _HAS_COMPUTED.wait()  # The process uses the CPU in the meantime, but this thread does not.


@app.task(name="awaits")
async def awaits() -> None:
    await asyncio.sleep(0)


@app.task(name="fails", max_attempts=1)
def fails() -> None:
    burn()
    raise ValueError


@app.batch_task(name="batched", max_size=4, max_wait=60)
def batched(items: list[BatchItem[int]]) -> None:
    burn(len(items) / 4)  # A batch that has lost its slot closes early, so there can be several.


@app.task(name="isolated", executor="process", max_attempts=1)
def isolated(action: str) -> None:
    match action:
        case "thread":
            thread = threading.Thread(target=burn)
            thread.start()
            thread.join()
        case "program":
            program = f"import time\nwhile time.process_time() < {CPU_S}: pass"
            subprocess.run([sys.executable, "-S", "-c", program], check=True)
        case "fail":
            burn()
            raise ValueError
        case "crash":
            os._exit(1)
