"""What a running attempt does: lease renewal, progress and logs."""
