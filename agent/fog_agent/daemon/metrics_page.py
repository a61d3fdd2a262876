"""The agent's Prometheus endpoint on the loopback interface, which shows the node's latest measurements.

They come from `AgentCore`, which holds the state of the node and of its workers.
"""

from __future__ import annotations

from fog_agent.daemon.core import AgentCore
from fog_agent.shared.config import AgentConfig
from fog_common.telemetry.exposition import CONTENT_TYPE, CachedExposition
from fog_common.telemetry.http_server import Page, PageServer
from fog_common.telemetry.inference_counters import REQUESTS_COUNTER, add_request_samples
from fog_common.telemetry.metrics import Samples, add_link_samples, add_node_samples, add_worker_samples
from fog_common.telemetry.source_metrics import add_source_counter_samples, add_source_gauge_samples, source_counters

HOST = "127.0.0.1"
BANDWIDTH_GAUGE = "bandwidth_bytes_per_second"


def serve_metrics(config: AgentConfig, core: AgentCore) -> PageServer:
    """Start serving /metrics and /healthz. Raises ConfigError if the port is in use.

    The server needs no lock, because it reads only values that the daemon's thread replaces atomically.
    """
    exposition = CachedExposition(lambda: collect_samples(config, core))
    pages = {"/metrics": lambda: Page(200, exposition.text(), CONTENT_TYPE), "/healthz": lambda: Page(200, b"ok\n")}
    return PageServer(HOST, config.metrics_port, pages, "metrics_port")


def collect_samples(config: AgentConfig, core: AgentCore) -> Samples:
    """Return the metric samples of the node and its running workers."""
    node_measurements = core.sample
    samples = Samples()
    # Each metric is a list of (label values, value).
    samples["fog_build_info"] = [((core.profile.version or "unknown",), 1.0)]
    samples["fog_node_up"] = [((config.node, config.site), 1.0)]
    gauges = dict(node_measurements.gauges)
    if core.rtt_s is not None:
        gauges["rtt_seconds"] = core.rtt_s
    worker_states = [
        supervised.state
        for supervised in list(core.jobs.values())
        if supervised.running and supervised.state is not None
    ]
    for state in worker_states:
        add_worker_samples(samples, state.job, config.node, state.gauges)
        if REQUESTS_COUNTER in state.counters:
            add_request_samples(samples, state.job, state.counters, {config.node: state.counters[REQUESTS_COUNTER]})
        if state.sources:
            add_source_gauge_samples(samples, state.job, config.node, state.sources)
            add_source_counter_samples(samples, state.job, config.node, source_counters(state.sources))
    # The profile is what the agent announces about its node.
    if core.profile.bandwidth_bytes_s is not None:
        gauges[BANDWIDTH_GAUGE] = core.profile.bandwidth_bytes_s
    else:
        worker_bandwidths = [
            state.gauges[BANDWIDTH_GAUGE] for state in worker_states if BANDWIDTH_GAUGE in state.gauges
        ]
        if worker_bandwidths:
            gauges[BANDWIDTH_GAUGE] = max(worker_bandwidths)
    add_node_samples(samples, config.node, config.site, gauges, node_measurements.counters)
    # The link is the node's connection to the broker. It is `metered` if it is paid by the byte.
    add_link_samples(samples, config.node, config.site, core.link.report(core.metered))
    return samples
