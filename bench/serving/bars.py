"""The figures of `python -m bench --only serving`."""

from typing import Final

BARS: Final[dict[str, tuple[str, float, str]]] = {
    "serve_rss_mb": ("at most", 80.0, "peak memory of a worker that serves cnn without HTTP, MB"),
    "serve_http_rss_mb": ("at most", 110.0, "the same with HTTP, after all the load below"),
    "serve_start_s": ("at most", 0.8, "CPU seconds of a worker with HTTP until its model answers"),
    "serve_latency": ("at most", 1.0, "median latency of one image / (1.3 x (echo + bare session) + 0.5 ms)"),
    "serve_json": ("at most", 1.0, "the same with the image as JSON"),
    "serve_rate": ("at least", 0.7, "images/s with 16 requests in flight / bare loop: cnn, 1 image a request"),
    "serve_rate_32": ("at least", 0.7, "the same with 32 images a request, and a run of the bare loop"),
    "serve_rate_heavy": ("at least", 0.7, "the same for leaf_cnn, 1 image a request"),
}
