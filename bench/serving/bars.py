"""The bounds on the figures of `python -m bench --only serving` and `--only cut`.

`serve_*` figures are for a model on one worker, and `cnn` and `leaf_cnn` are a small and a larger built-in model. The
baselines are an "echo", which is the same HTTP server without a model, and a "bare" onnxruntime session in a loop.

`cut_*` figures are for a model that is cut into two segments on two workers. The "entry" takes the requests, and sends
its activations to the other worker through the MQTT broker. A "raw round trip" is a plain MQTT message and its answer.
"""

from typing import Final

BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    "serve_rss_mb": ("at most", 80.0, "peak memory of a worker that serves cnn without HTTP, MB"),
    "serve_http_rss_mb": ("at most", 110.0, "the same with HTTP, after all the load below"),
    "serve_start_s": ("at most", 0.8, "CPU seconds of a worker with HTTP until its model answers"),
    "serve_latency": ("at most", 1.0, "median latency of one image / (1.3 x (echo + bare session) + 0.5 ms)"),
    "serve_json": ("at most", 1.0, "the same with the image as JSON"),
    "serve_rate": ("at least", 0.7, "images/s with 16 requests in flight / bare loop: cnn, 1 image a request"),
    "serve_rate_32": ("at least", 0.7, "the same with 32 images a request, and a run of the bare loop"),
    "serve_rate_heavy": ("at least", 0.7, "the same for leaf_cnn, 1 image a request"),
    "cut_latency": (
        "at most",
        1.0,
        "cnn in two segments: median latency of one image / (bare session + 2 raw round trips + 2 ms)",
    ),
    "cut_cpu": (
        "at most",
        2.5,
        "CPU an image of workers, agents and broker / of one uncut worker; requests of 32 images, one at a time",
    ),
    "cut_cpu_busy": ("at most", 2.5, "the same with 16 requests in flight"),
    "cut_rate": ("at least", 0.5, "images/s with 16 requests in flight / of one uncut worker; 1 image a request"),
    "cut_rate_32": ("at least", 0.5, "the same with 32 images a request"),
    "cut_bytes": (
        "",
        0.0,
        "bytes that the broker gets for a request of one image, beside its activations; 5 requests a second",
    ),
    "cut_bytes_busy": ("", 0.0, "the same for requests without a pause, which share acknowledgements"),
    "cut_rss_mb": ("", 0.0, "peak memory of the entry's worker after all the load above, MB"),
}
"""For each figure: the kind of its bound ('' for none), the bound, and a description."""
