"""The bounds on the results of `python -m bench`, and the table that shows the results beside them.

There are two kinds. `at_most` and `at_least` state a requirement. `guard_rise` and `guard_fall` only detect a
regression: they allow a margin beyond a value that was measured on two idle x86-64 cores, and a comment says where the
cost arises. Times in seconds depend on the processor, so a slower machine may miss their bounds.

Live fleets have the defaults, TLS and sealing, and the baselines that use the broker have TLS too. "1 M" is the number
of a model's parameters. The parts `large`, `huge`, `privacy` and `ui` keep their bounds in their own modules.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from bench import web_page
from bench.large import figures as large
from bench.privacy import figures as privacy

Bound: TypeAlias = tuple[str, float, str]
"""The comparison ("at most", "at least", or empty for no bound), the limit, and a description of the result."""
Results: TypeAlias = dict[str, dict[str, Any]]
"""Results by name. Each has a `value`, which is compared with its bound, and further details."""


def at_most(limit: float, description: str) -> Bound:
    return "at most", limit, description


def at_least(limit: float, description: str) -> Bound:
    return "at least", limit, description


def guard_rise(measured: float, margin: float, description: str) -> Bound:
    """Allow a value that is higher than the measured one by the fraction `margin`."""
    return at_most(float(f"{measured * (1 + margin):.3g}"), description)


def guard_fall(measured: float, margin: float, description: str) -> Bound:
    """Allow a value that is lower than the measured one by the fraction `margin`."""
    return at_least(float(f"{measured * (1 - margin):.3g}"), description)


def unbounded(description: str) -> Bound:
    return "", 0.0, description


BOUNDS: Final[dict[str, Bound]] = {
    # -- rounds. The "bare loop" moves a round's bytes with the MQTT client paho alone.
    "round_ratio": at_most(1.4, "FedAvg round / bare paho loop, 4 nodes x 1 M, wall"),
    "round_cpu_ratio": at_most(1.4, "the same by the CPU of all processes"),
    "round_late_ratio": unbounded("wall time with late: accept, where an update waits for its checkpoint"),
    "small_ratio": at_most(3.0, "FedAvg round / bare paho loop, 2 nodes x 0.1 M, wall"),
    "small_cpu_ratio": unbounded("the same by the CPU of all processes"),
    "small_late_ratio": unbounded("wall time with late: accept, where an update waits for its checkpoint"),
    # -- sealing
    "secure_ratio": at_most(1.25, "round_ratio with TLS and sealing / without, wall"),
    "secure_cpu_ratio": unbounded("the same by the CPU of all processes"),
    "bare_tls_ratio": unbounded("a round of the bare loop with TLS / without, wall"),
    "tls_ratio": unbounded("as secure_ratio, with TLS alone"),
    "sealed_ratio": unbounded("as secure_ratio, with sealing alone"),
    "secure_rss_mb": unbounded("as serve_rss_mb, with TLS and sealing"),
    # -- fleet
    "wire_ratio": at_most(1.05, "bytes that the broker received / ideal payload"),
    "daemon_rss_mb": at_most(40.0, "memory of an idle daemon, MB"),
    "worker_rss_mb": unbounded("memory of a worker, MB (shared pages included)"),
    # -- workers
    "server_rss_mb": at_most(90.0, "peak memory of FedAvg's server worker without central evaluation, MB"),
    "torch_start_s": at_most(2.5, "CPU seconds from start to ready of a worker that needs torch"),
    "light_start_s": at_most(0.5, "CPU seconds from start to ready of a worker that does not"),
    "first_round_s": unbounded("seconds from submit to the first closed round, 5 workers on this machine"),
    # -- averaging
    "averaging_ratio": at_least(0.25, "averaging / one numpy float32 add"),
    # -- codecs
    "rice_ratio": at_most(1.05, "bits of random positions / their entropy, at the worst fraction"),
    "quantize_ratio": at_least(0.04, "rate of encoding and decoding / of numpy's copy, at the worst width"),
    "topk_ms": at_most(12.0, "CPU of encoding and decoding a million values, at the worst fraction, ms"),
    "other_codecs_ms": unbounded("the same for the slowest other codec"),
    "codec_share": at_most(
        0.1, "CPU of the codecs / of a live round of 20 local steps, 4 nodes x 1 M, at the worst codec"
    ),
    "codec_share_bare": at_most(0.1, "the same with one step on one example"),
    # -- split. `fcddt` is a method of split learning.
    "split_ratio": at_least(0.85, "steps/s of live fcddt, 4 nodes / one process, union batch"),
    "split_cpu_ratio": at_most(1.25, "CPU of such a step, all processes and the broker / that process"),
    "split_one_node": unbounded("steps/s of live fcddt, 1 node / one process"),
    # -- simulation
    "sim_weights": at_most(0, "live runs, of three, whose weights differ from the simulated ones"),
    "sim_tensor_bytes": at_most(0, "difference between the simulated and the live bytes of tensors"),
    "sim_bytes": at_most(0.0, "simulator: bytes that differ / bytes of the live run"),
    "sim_round": at_most(0.3, "simulator: |simulated / live round time - 1|"),
    # -- sim-scale
    "sim_node_ms": at_most(2.5, "simulator: CPU ms a node and round, worst of 100, 1 000, 10 000 nodes"),
    "sim_growth": at_most(1.3, "simulator: worst / best of these"),
    "sim_node_kb": at_most(100.0, "simulator: kB a node without a model, 1 000 nodes"),
    "sim_1000_mb": at_most(400.0, "simulator: peak MB, 1 000 nodes"),
    "sim_10000_mb": at_most(1500.0, "simulator: peak MB, 10 000 nodes"),
    "sim_10000_s": at_most(600.0, "simulator: seconds for 10 000 nodes, 5 rounds"),
    # -- observability
    "scrape_s": at_most(0.3, "scrape of 1 000 nodes x 20 series, over HTTP"),
    "metrics_overhead": at_most(0.05, "change of a round's time by metrics and energy, upper end of the 95 % interval"),
    "byte_error": at_most(0.02, "our byte counters / those of mosquitto's $SYS - 1"),
    "idle_written_gb": at_most(0.3, "GB a day that an idle coordinator of four nodes writes while it is scraped"),
    # -- movement. Only `python -m bench.movement` measures the two ratios.
    "plan_linear_s": at_most(3.0, "plan for 100 nodes x 100 intervals, linear error cost, CPU s with building"),
    "plan_linear_gb": at_most(2.0, "memory of that process, GB"),
    "plan_convex_s": at_most(10.0, "the same with the convex error cost, proven within 0.01 %, CPU s"),
    "plan_exact_s": at_most(3.0, "10 nodes x 100 intervals, convex, exact, CPU s"),
    "plan_window_s": at_most(0.2, "20 nodes x 10 intervals, exact, the slowest of 40, CPU s"),
    "plan_linear_ratio": at_least(20.0, "linear: CPU s of HiGHS' interior point / ours, largest size that it finishes"),
    "plan_convex_ratio": at_least(20.0, "convex: CPU s of Clarabel / ours, largest size that it finishes"),
    # -- serving. `cnn` and `leaf_cnn` are a small and a larger model. The "echo" is the HTTP server without a model.
    "serve_rss_mb": at_most(80.0, "peak memory of a worker that serves cnn without HTTP, MB"),
    "serve_http_rss_mb": at_most(110.0, "the same with HTTP, after all the load below"),
    "serve_start_s": at_most(0.8, "CPU seconds of a worker with HTTP until its model answers"),
    "serve_latency": at_most(1.0, "median latency of one image / (1.3 x (echo + bare session) + 0.5 ms)"),
    "serve_json": at_most(1.0, "the same with the image as JSON"),
    "serve_rate": at_least(0.7, "images/s with 16 requests in flight / bare loop: cnn, 1 image a request"),
    "serve_rate_32": at_least(0.7, "the same with 32 images a request, and a run of the bare loop"),
    "serve_rate_heavy": at_least(0.7, "the same for leaf_cnn, 1 image a request"),
    # -- cut. The "entry" takes the requests, and sends its activations through the broker to a second worker.
    "cut_latency": at_most(
        1.0, "cnn in two segments: median latency of one image / (bare session + 2 raw round trips + 2 ms)"
    ),
    "cut_cpu": at_most(
        2.5, "CPU an image of workers, agents and broker / of one uncut worker; requests of 32 images, one at a time"
    ),
    "cut_cpu_busy": at_most(2.5, "the same with 16 requests in flight"),
    "cut_rate": at_least(0.5, "images/s with 16 requests in flight / of one uncut worker; 1 image a request"),
    "cut_rate_32": at_least(0.5, "the same with 32 images a request"),
    "cut_bytes": unbounded(
        "bytes that the broker gets for a request of one image, beside its activations; 5 requests a second"
    ),
    "cut_bytes_busy": unbounded("the same for requests without a pause, which share acknowledgements"),
    "cut_rss_mb": unbounded("peak memory of the entry's worker after all the load above, MB"),
    # -- marl
    "marl_local": at_most(2.0, "CPU of vdn, 3 agents: local mode / a plain loop"),
    "marl_sim": at_most(6.0, "the same: the simulator / a plain loop"),
    # -- learner
    "learner_cpu_ratio": at_most(1.1, "CPU of a round, worker and Learner's process / an epoch of the plain script"),
    **large.BOUNDS,
    **privacy.BOUNDS,
    **web_page.BOUNDS,
}


def is_missed(name: str, result: dict[str, Any]) -> bool:
    """Return whether a result lies outside its bound. NaN misses every bound."""
    comparison, limit, _ = BOUNDS[name]
    if not comparison:
        return False
    is_met = result["value"] <= limit if comparison == "at most" else result["value"] >= limit
    return not is_met


def format_table(results: Results) -> str:
    lines = []
    for name, result in results.items():
        comparison, limit, description = BOUNDS[name]
        bound_text = verdict = ""
        if comparison:
            bound_text = f"{comparison} {limit:g}"
            verdict = "MISSED" if is_missed(name, result) else "ok"
        lines.append(f"{name:<17} {result['value']:>8.4g}   {bound_text:<14} {verdict:<7} {description}")
        details = ", ".join(
            f"{key} {detail:.4g}" if isinstance(detail, float) else f"{key} {detail}"
            for key, detail in result.items()
            if key != "value"
        )
        if details:
            lines.append(f"{'':<17} {details}")
    return "\n".join(lines) + "\n"
