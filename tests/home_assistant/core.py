"""Runs Home Assistant with only `http` and `mqtt`, on loopback, and prints each change of an entity as JSON.

    python core.py FOLDER BROKER_PORT HTTP_PORT

The command `hass` would add analytics and the frontend. This uses internal functions, so the version is pinned.
"""

import asyncio
import json
import socket
import sys
from pathlib import Path
from types import MappingProxyType

from homeassistant import bootstrap, config_entries, core, loader
from homeassistant.components.http.config import async_get_and_load_store
from homeassistant.components.network import util
from homeassistant.core_config import async_process_ha_core_config
from homeassistant.setup import async_setup_component


@core.callback
def show(event):
    if state := event.data["new_state"]:
        sys.stdout.write(json.dumps({"state": state.state, **state.attributes}) + "\n")
        sys.stdout.flush()


async def main(folder, broker_port, http_port):
    util.async_get_source_ip = lambda target: "127.0.0.1"  # it would look up the route to a public address
    # If the port were taken, it would fall back to all interfaces.
    socket.create_server(("127.0.0.1", http_port)).close()
    config = {"http": {"server_host": ["127.0.0.1"], "server_port": http_port}}
    Path(folder, "configuration.yaml").write_text(json.dumps(config))
    hass = core.HomeAssistant(folder)
    hass.config.skip_pip = True
    loader.async_setup(hass)
    hass.config_entries = config_entries.ConfigEntries(hass, config)
    assert await bootstrap.async_load_base_functionality(hass)
    assert await async_setup_component(hass, "homeassistant", config)
    await async_process_ha_core_config(hass, {})
    assert await async_setup_component(hass, "http", config)
    await (await async_get_and_load_store(hass)).async_promote_pending()  # or it reverts after five minutes
    hass.bus.async_listen("state_changed", show)
    await hass.config_entries.async_add(
        config_entries.ConfigEntry(
            domain="mqtt",
            title="plant",
            source="user",
            version=2,
            minor_version=1,
            unique_id=None,
            options={},
            subentries_data=None,
            discovery_keys=MappingProxyType({}),
            data={"broker": "127.0.0.1", "port": broker_port, "protocol": "5"},
        )
    )
    assert not {"analytics", "cloud", "zeroconf"} & set(hass.config.components)
    await hass.async_run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
