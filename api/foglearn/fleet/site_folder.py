"""Writes the files for the MQTT broker of one site, a group of nodes on the same local network.

That broker carries the site's own traffic, and is bridged to the central broker in the cloud. The setup command `fogctl
broker init` puts the files into a subfolder of its output, to be copied to the site. They include neither the key of
the certificate authority (`Identities`) nor any node's key.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError
from fog_common.system.credentials import write_text_atomically
from foglearn.fleet import mosquitto
from foglearn.fleet.identities import CA_FILE, Identities
from foglearn.fleet.mosquitto import Listeners

SITE_FOLDER: Final = "/etc/foglearn/site"
"""Where the files belong on the site's machine."""


def site_path(folder: Path, site: str) -> Path:
    return folder / f"site-{site}"


def sites_in(folder: Path) -> dict[str, Listeners]:
    """Return the host and ports of the broker of each site that earlier runs have set up."""
    return {
        conf.parent.name.removeprefix("site-"): Listeners.from_conf(conf.read_text(encoding="utf-8"))
        for conf in sorted(folder.glob("site-*/mosquitto.conf"))
    }


def parse_site_listeners(text: str) -> Listeners:
    """Parse the address of a site's broker. Raise ConfigError unless the site's nodes could connect to it.

    The given port is for login by certificate, and the next one for login by password.
    """
    host, port = mosquitto.parse_listen_address(text)
    # `reachable_address` changes only a wildcard such as 0.0.0.0, to which no node could connect.
    if mosquitto.reachable_address(host) != host or port == 65_535:
        raise ConfigError(
            f"--site: {text!r} must be the address of the site's broker, with room for a second port after its own"
        )
    port = port or mosquitto.TLS_PORT
    return Listeners(host, certificates=port, passwords=port + 1)


def write_site_folder(
    identities: Identities, site: str, listeners: Listeners, cloud: str, acl: str, passwords: dict[str, str]
) -> None:
    """Write the folder of one site.

    `cloud` is the host:port of the cloud's broker, `acl` is the text of the access list, and `passwords` has the
    password hash of each device.
    """
    folder = site_path(identities.folder, site)
    folder.mkdir(mode=0o700, exist_ok=True)
    broker = identities.issue(f"site_{site}", "broker", [listeners.host])
    bridge = identities.issue(mosquitto.bridge_user(site), "bridge")
    copies = {CA_FILE: identities.ca, mosquitto.CRL_FILE: identities.folder / mosquitto.CRL_FILE}
    for name, files in (("broker", broker), ("bridge", bridge)):
        copies |= {f"{name}.crt": Path(files.certificate), f"{name}.key": Path(files.key)}
    texts = {name: source.read_text(encoding="utf-8") for name, source in copies.items()}
    texts |= {"acl": acl, "passwords": mosquitto.password_file(passwords)}
    # The empty argument leaves out mosquitto's dynamic security plugin.
    texts["mosquitto.conf"] = (
        mosquitto.configuration(listeners, SITE_FOLDER, "") + "\n" + mosquitto.bridge_config(site, cloud, SITE_FOLDER)
    )
    for name, text in texts.items():
        write_text_atomically(folder / name, text, secret=True)
