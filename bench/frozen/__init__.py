"""What a frozen base adds to the bytes of a job."""
