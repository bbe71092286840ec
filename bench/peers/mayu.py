"""mayu. Tuning happens on the command line only."""

from mayu import App

from peers.workload import FUNCTION, URL

app = App(broker=URL)
send = app.task(name="work")(FUNCTION).delay
