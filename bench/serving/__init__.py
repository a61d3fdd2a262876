"""What serving costs, on a real agent's worker."""
