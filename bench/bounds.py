"""The bounds on the results of `python -m bench`, and the table that shows the results beside them.

There are two kinds. `at_most` and `at_least` state a requirement. `guard_rise` and `guard_fall` only detect a
regression: they allow a margin beyond a value that was measured on two idle cores of a Xeon at 2.0 GHz, and a comment
says where the cost arises. Times in seconds depend on the processor, so a slower machine may miss their bounds.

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
    "small_cpu_ratio": at_most(3.0, "the same by the CPU of all processes"),
    "small_late_ratio": unbounded("wall time with late: accept, where an update waits for its checkpoint"),
    # -- sealing
    "secure_ratio": unbounded("FedAvg round with TLS and sealing / without, 4 nodes x 1 M, wall"),
    # Nearly all of it is TLS. Every byte is encrypted and decrypted on its way to the broker, and again on its way out.
    "secure_cpu_ratio": guard_rise(1.84, 0.2, "the same by the CPU of all processes"),
    "bare_tls_ratio": unbounded("a round of the bare loop with TLS / without, wall"),
    "tls_ratio": unbounded("as secure_ratio, with TLS alone"),
    "sealed_ratio": unbounded("as secure_ratio, with sealing alone"),
    "secure_rss_mb": unbounded("as serve_rss_mb, with TLS and sealing"),
    # -- fleet
    "wire_ratio": at_most(1.05, "bytes that the broker received / ideal payload"),
    "daemon_rss_mb": at_most(46.0, "memory of an idle daemon on Python 3.14, MB"),
    "worker_rss_mb": unbounded("memory of a worker, MB (shared pages included)"),
    # -- workers
    # Python and the libraries take about half. The rest is heap for the sum, the model and the updates that arrive
    # together.
    "server_rss_mb": guard_rise(120, 0.1, "peak memory of FedAvg's server worker without central evaluation, MB"),
    "torch_start_s": unbounded("CPU seconds from start to ready of a worker that needs torch"),
    "light_start_s": unbounded("CPU seconds from start to ready of a worker that does not"),
    # Importing torch takes most of the time.
    "torch_start_ratio": guard_rise(1.44, 0.3, "torch_start_s / an interpreter that only imports the libraries"),
    # Most of the time goes into importing several hundred modules of foglearn.
    "light_start_ratio": guard_rise(2.62, 0.4, "the same for light_start_s"),
    "first_round_s": unbounded("seconds from submit to the first closed round, 5 workers on this machine"),
    # -- averaging
    "averaging_ratio": at_least(0.25, "averaging / one numpy float32 add"),
    # -- codecs
    "rice_ratio": at_most(1.05, "bits of random positions / their entropy, at the worst fraction"),
    "quantize_ratio": at_least(0.04, "rate of encoding and decoding / of numpy's copy, at the worst width"),
    "topk_ms": unbounded("CPU of encoding and decoding a million values, at the worst fraction, ms"),
    # Selecting the values takes 40 %. The rest is coding their positions, and decoding.
    "topk_ratio": guard_rise(2.21, 0.35, "CPU of encoding and decoding the top tenth / of numpy's argpartition"),
    "other_codecs_ms": unbounded("as topk_ms, for the slowest other codec"),
    "codec_share": at_most(
        0.1, "CPU of the codecs / of a live round of 20 local steps, 4 nodes x 1 M, at the worst codec"
    ),
    "codec_share_bare": unbounded("the same with one step on one example"),
    # -- split. `fcddt` is a method of split learning.
    "split_ratio": unbounded("steps/s of live fcddt, 4 nodes / one process, union batch"),
    # Activations and gradients pass through TLS, sealing and the broker in each step. The broker alone takes a sixth.
    "split_cpu_ratio": guard_rise(1.40, 0.25, "CPU of such a step, all processes and the broker / that process"),
    # -- segments and frozen_front
    "cut_front_ratio": at_most(1.15, "peak memory of a ResNet-18's front / the same blocks in plain torch"),
    "cut_wide_front_ratio": at_most(1.15, "the same with 67 M more weights in the trunk"),
    "cut_plan_error": at_most(0.25, "largest error of the plan's memory, over both roles and all jobs"),
    "cut_cpu_ratio": at_most(1.2, "CPU of a step, all processes and the broker / torch.distributed.pipelining"),
    "chain_vit_mb": at_most(600.0, "peak memory of the largest of ViT-base's four parts, MB"),
    "chain_vit_memory_ratio": at_most(1.15, "peak memory of a part / torch.distributed.pipelining, at worst"),
    "chain_vit_cpu_ratio": at_most(1.25, "CPU of a step on a board / torch.distributed.pipelining, at worst"),
    "chain_vit_plan_error": at_most(0.25, "largest error of the plan's memory for a part"),
    "chain_vit_replicas": at_most(0.25, "the replicas' share of the traffic"),
    "chain_vit_takeover_s": unbounded("seconds from killing a stage's node in the last round to the job's result"),
    "chain_gpt_mb": at_most(600.0, "peak memory of the largest part of a GPT-2 with 29 M parameters, MB"),
    "chain_gpt_plan_error": at_most(0.25, "largest error of the plan's memory for a part"),
    "chain_gpt_replicas": at_most(0.25, "the replicas' share of the traffic"),
    "chain_gpt_takeover_s": unbounded("seconds from killing a stage's node in the last round to the job's result"),
    "chain_speedup": at_least(1.3, "steps/s of two parts on two cores, 16 micro-batches / plain torch on one core"),
    "chain_small_speedup": unbounded("the same for a network with a ninth of the FLOPs"),
    "chain_thin_link": at_least(2.0, "steps/s with `cut: auto` over 16 Mbit/s / torch.distributed.pipelining"),
    "chain_int8_gap": at_most(1.0, "points of accuracy that `wire: int8` costs, over three seeds"),
    "cut_pretrained_front_mb": at_most(250.0, "peak memory of DINOv2's frozen front in ONNX Runtime, MB"),
    "cut_pretrained_plan_error": at_most(0.25, "largest error of the plan's memory for that job"),
    "cut_pretrained_accuracy_gap": at_most(1.0, "points of accuracy between that job and the uncut network"),
    "split_one_node": unbounded("steps/s of live fcddt, 1 node / one process"),
    # -- simulation
    "sim_weights": at_most(0, "live runs, of three, whose weights differ from the simulated ones"),
    "sim_tensor_bytes": at_most(0, "difference between the simulated and the live bytes of tensors"),
    # Timing decides which acknowledgements share a frame, so a few hundred bytes differ.
    "sim_bytes": at_most(0.001, "simulator: bytes that differ / bytes of the live run"),
    "sim_round": at_most(0.3, "simulator: |simulated / live round time - 1|"),
    # -- sim-scale
    # Each node runs a real agent and worker, which encode and decode every message. This was measured on busy cores.
    "sim_node_ms": guard_rise(11.1, 0.2, "simulator: CPU ms a node and round, worst of 100, 1 000, 10 000 nodes"),
    "sim_growth": at_most(1.3, "simulator: worst / best of these"),
    "sim_gossip": at_most(1.6, "simulator: CPU of a ring of 300 gossip peers / that of FedAvg, with imports"),
    # The memory is spread over the state of agent, worker and coordinator. The largest part, decoded messages, is 7 %.
    "sim_node_kb": guard_rise(107, 0.1, "simulator: kB a node without a model, 1 000 nodes"),
    "sim_1000_mb": guard_rise(427, 0.1, "simulator: peak MB, 1 000 nodes"),
    "sim_10000_mb": guard_rise(1699, 0.1, "simulator: peak MB, 10 000 nodes"),
    "sim_10000_s": unbounded("simulator: seconds for 10 000 nodes, 5 rounds"),
    # -- observability
    "scrape_s": at_most(0.3, "scrape of 1 000 nodes x 20 series, over HTTP"),
    # The round is very short, so this is about a millisecond.
    "metrics_overhead": guard_rise(
        0.055, 0.5, "change of a round's time by metrics and energy, upper end of the 95 % interval"
    ),
    "byte_error": at_most(0.02, "our byte counters / those of mosquitto's $SYS - 1"),
    "idle_written_gb": at_most(0.3, "GB a day that an idle coordinator of four nodes writes while it is scraped"),
    # -- movement. Only `python -m bench.movement` measures the two ratios.
    # About four fifths of this are spent in the min-cost flow solver of OR-Tools.
    "plan_linear_s": guard_rise(
        3.9, 0.25, "plan for 100 nodes x 100 intervals, linear error cost, CPU s with building"
    ),
    "plan_linear_gb": guard_rise(0.19, 0.5, "memory of that process, GB"),
    "plan_convex_s": at_most(10.0, "the same with the convex error cost, proven within 0.01 %, CPU s"),
    "plan_exact_s": at_most(3.0, "10 nodes x 100 intervals, convex, exact, CPU s"),
    # The slowest plan takes about four times as long as the median one.
    "plan_window_s": guard_rise(0.23, 0.5, "20 nodes x 10 intervals, exact, the slowest of 40, CPU s"),
    "plan_linear_ratio": at_least(20.0, "linear: CPU s of HiGHS' interior point / ours, largest size that it finishes"),
    "plan_convex_ratio": at_least(20.0, "convex: CPU s of Clarabel / ours, largest size that it finishes"),
    # -- commands. Each is the CPU time of a row of bench/commands/rows.py / that of its plain program, unless it says
    # otherwise. "x10" is the row's larger input.
    "cmd_stats": at_most(2.0, "fogctl data stats, 100 000 rows"),
    "cmd_stats_x10": at_most(2.0, "the same, a million rows"),
    "cmd_stats_pair": at_most(2.0, "fogctl data stats, 100 000 rows on each of two nodes"),
    "cmd_stats_pair_x10": at_most(2.0, "the same, a million rows on each"),
    "cmd_predict_table_x10": at_most(1.5, "fogctl predict, 100 000 rows of a table"),
    "cmd_predict_table_x10_memory": at_most(1.5, "the same by peak memory"),
    "cmd_predict_csv_x10": at_most(1.5, "fogctl predict --csv, 100 000 rows of a table"),
    "cmd_predict_csv_x10_memory": at_most(1.5, "the same by peak memory"),
    "cmd_predict_log_x10": at_most(2.5, "fogctl predict --alarms, a million rows"),
    "cmd_predict_log_x10_mb": at_most(300, "its peak memory, MB"),
    "cmd_predict_photos": at_most(1.5, "fogctl predict, 20 photos"),
    "cmd_predict_photos_x10": at_most(1.5, "the same, 200 photos"),
    "cmd_train_table_x10": guard_rise(1.4, 0.4, "fogctl train, 100 000 rows of a table"),
    # Imports take half of it, and the file is read to choose the model and again to fit it.
    "cmd_train_log": guard_rise(2.9, 0.4, "fogctl train, 100 000 rows of a log"),
    "cmd_train_photos": guard_rise(1.2, 0.4, "fogctl train, 20 photos"),
    "cmd_load_x10": guard_rise(1.2, 0.4, "foglearn.load, and its module on 100 000 rows"),
    "cmd_plan_x10": guard_rise(3.0, 0.4, "fogctl plan, an automatic cut of 50 layers"),
    # The coordinator checks the file in a process of its own, and tries the model.
    "cmd_push_x10": guard_rise(2.5, 0.4, "fogctl model push, 40 MB"),
    "cmd_pull_x10": guard_rise(1.5, 0.4, "fogctl model pull, 40 MB"),
    "cmd_http_json": at_most(2.0, "an HTTP request of one row in Open Inference JSON"),
    "cmd_http_named": at_most(2.0, "the same in plain JSON by column name"),
    "cmd_http_binary": at_most(2.0, "the same as binary data"),
    "cmd_http_connect": at_most(2.0, "the same in JSON, with a new connection each"),
    "cmd_http_mlp": at_most(2.0, "the same in JSON, to an mlp"),
    # -- serving. `cnn` and `leaf_cnn` are a small and a larger model. The "echo" is the HTTP server without a model.
    # Imports take three quarters: Python and foglearn 37 MB, onnxruntime 17, numpy 12, and cryptography 10.
    "serve_rss_mb": guard_rise(101, 0.1, "peak memory of a worker that serves cnn without HTTP, MB"),
    # The HTTP server and the buffers for batches of images add the rest.
    "serve_http_rss_mb": guard_rise(129, 0.1, "the same with HTTP, after all the load below"),
    "serve_start_s": unbounded("CPU seconds of a worker with HTTP until its model answers"),
    # Most of it is importing, and foglearn's own modules are the largest part.
    "serve_start_ratio": guard_rise(2.74, 0.4, "serve_start_s / an interpreter that only imports the libraries"),
    # In these three, a request's HTTP, checks and bookkeeping in Python take several times as long as the model. The
    # detail `floor_ratio` is what a minimal Python server reaches.
    "serve_latency": guard_rise(4.04, 0.35, "median latency of one image / (echo + bare session)"),
    "serve_json": guard_rise(4.66, 0.35, "the same with the image as JSON"),
    "serve_rate": guard_fall(0.137, 0.35, "images/s with 16 requests in flight / bare loop: cnn, 1 image a request"),
    # The same cost of a request is spread over 32 images.
    "serve_rate_32": guard_fall(0.63, 0.25, "the same with 32 images a request, and a run of the bare loop"),
    # The worker batches the requests and the bare loop does not, so a value near 1 means that batching is broken.
    "serve_rate_heavy": guard_fall(2.84, 0.4, "the same for leaf_cnn, 1 image a request"),
    # -- cut. The "entry" takes the requests, and sends its activations through the broker to a second worker.
    # A request and its answer each pass through the broker and wake several threads, while the model takes
    # microseconds.
    "cut_latency": guard_rise(3.5, 0.5, "cnn in two segments: median latency of one image / of one uncut worker"),
    # The activations are four times the size of the images. Their bare round trip over TLS alone gives `floor_ratio`,
    # which is about two thirds of this.
    "cut_cpu": guard_rise(
        4.0,
        0.25,
        "CPU an image of workers, agents and broker / of one uncut worker; requests of 32 images, one at a time",
    ),
    "cut_cpu_busy": guard_rise(3.9, 0.25, "the same with 16 requests in flight"),
    "cut_rate": unbounded("images/s with 16 requests in flight / of one uncut worker; 1 image a request"),
    "cut_rate_32": unbounded("the same with 32 images a request"),
    "cut_bytes": unbounded(
        "bytes that the broker gets for a request of one image, beside its activations; 5 requests a second"
    ),
    "cut_bytes_busy": unbounded("the same for requests without a pause, which share acknowledgements"),
    "cut_rss_mb": unbounded("peak memory of the entry's worker after all the load above, MB"),
    # -- stages
    "stage_memory": at_most(1.2, "ViT-base in four, one request: a worker's peak / ONNX Runtime's; the worst stage"),
    "stage_memory_busy": unbounded("the same after ten seconds with four requests in flight"),
    "stage_rate": at_least(1.6, "requests/s of two stages on two cores / of the whole model on one"),
    "stage_whole_mb": at_most(600, "peak memory of the worker that serves it whole, MB"),
    "stage_difference": at_most(1e-5, "largest difference between the outputs of four stages and of the whole model"),
    # -- marl
    # Nearly all of the time is torch's, as in the plain loop.
    "marl_local": guard_rise(1.23, 0.35, "CPU of vdn, 3 agents: local mode / a plain loop"),
    # The simulator encodes and delivers every message between the agents.
    "marl_sim": guard_rise(2.5, 0.4, "the same: the simulator / a plain loop"),
    # -- learner
    "learner_cpu_ratio": at_most(1.1, "CPU of a round, worker and Learner's process / an epoch of the plain script"),
    # -- node-sensors, node-silence, node-cameras and node-still
    "node_sensors_mb": at_most(2.5, "memory of a node with ten sensor models / a bare loop of paho and ONNX Runtime"),
    "node_sensors_cpu": at_most(3.5, "the same by CPU time"),
    "node_silence_cpu": at_most(0.1, "CPU of a node with 64 silent sensors / the agent of commit 11be9a0f7"),
    "node_second_mb": at_most(1.15, "memory of a node with two models on one camera and base / with one"),
    "node_second_cpu": at_most(1.15, "the same by CPU time"),
    "node_still_cpu": at_most(0.15, "CPU of a node whose camera shows a still scene / a busy one"),
    "node_reserved_1": at_most(1.3, "reserved / peak memory of the workers, with one sensor model"),
    "node_reserved_10": at_most(1.3, "the same with ten"),
    "node_reserved_cam": at_most(1.3, "reserved / peak memory of the workers, with a classifier on a busy camera"),
    # -- node-offload
    "offload_bytes": at_most(0.2, "bytes through the broker for an offloaded frame of 224 pixels / raw; the worst set"),
    "offload_steel": at_most(1, "points of accuracy that the default classifier loses by that, on steel surfaces"),
    "offload_cifar": at_most(1, "the same on CIFAR-10"),
    "offload_anomaly": at_most(1, "the same for the default anomaly model, on four sets of parts together"),
    "offload_score": unbounded("the mean relative change of its scores"),
    "offload_cpu": unbounded("CPU of a node that offloads a camera / of one that runs the model"),
    "offload_mb": unbounded("the same by memory, without a fallback"),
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
