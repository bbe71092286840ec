"""The features, one package each. They build on the engine, and `echomq.wiring` attaches them to it."""
