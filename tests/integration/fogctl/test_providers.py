"""A node's execution provider, from its worker's report to the screen."""

from __future__ import annotations

from types import SimpleNamespace

from fog_agent.worker.backend_choice import with_providers
from fog_common.wire.api.requests import ReadNode
from fog_common.wire.serving.deployment import ProviderState
from fogctl.commands.nodes import node_detail_lines
from fogctl.show.servers import server_lines
from support.serving import ServingWorld


def test_status_and_node_show_name_the_provider_and_the_reason():
    world = ServingWorld(2).serve()
    workers = world.coordinator.core.node_table.get("node-1").workers
    provider_states = {1: ProviderState(("cuda", "cpu"), "tensorrt: no \x1bdriver")}
    workers["s"] = with_providers(
        workers["s"], SimpleNamespace(providers=SimpleNamespace(state=provider_states.__getitem__))
    )
    server, node = world.servers()["node-1"], world.coordinator.ask(ReadNode("node-1"))
    assert server.provider == node.workers[0].provider == "cuda+cpu" and "\x1b" not in server.provider_note
    text = f"provider cuda+cpu ({server.provider_note})"
    assert "tensorrt: no " in text and f"    {text}" in node_detail_lines(node)
    assert [line for line in server_lines(world.serving_status()) if "provider" in line] == [
        f"node-1: {text}"
    ]  # node-2 has reported no provider
