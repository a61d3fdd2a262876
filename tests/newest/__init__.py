"""The product with the newest versions of its libraries, each role in an environment of its own: `make test-newest`."""
