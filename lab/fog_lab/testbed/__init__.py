"""What tests, benchmarks and campaigns run on: a live fleet with TLS, a simulated bad link, and a secure sum without a network. Each stands alone."""
