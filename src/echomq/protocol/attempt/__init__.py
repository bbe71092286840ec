"""What a running attempt does: lease renewal, checkpoints, progress and logs."""
