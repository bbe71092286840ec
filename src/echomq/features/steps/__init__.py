"""Durable tasks: steps, sleeps, signals, loops and undos."""
