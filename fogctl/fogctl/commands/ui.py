"""`fogctl ui` serves a web page and an HTTP API for the fleet.

The web server passes requests on through a `Gateway`, which is a pool of connections to the coordinator, or a
simulation. `fogctl demo --ui` and `fogctl sim --ui` start the same server.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import Ping
from fogctl.session import Session, option, switch
from fogctl.stopping import interrupt_on_signals

if TYPE_CHECKING:
    from fogctl.web.gateway import Gateway
    from fogctl.web.operations import About
    from fogctl.web.server import ListenOptions, WebServer

WriteOption = Annotated[
    bool, typer.Option("--write", help="Let the web page change the fleet. Otherwise it is read-only.")
]


def ui(
    session: Session,
    write: WriteOption = False,
    host: str = option("127.0.0.1", "Address to listen on. Beyond loopback it needs TLS and --token-file.", "ADDRESS"),
    port: int = option(8780, "Port to listen on. 0 takes a free one.", min=0, max=65_535),
    token_file: Path | None = option(None, "File with the token (default: a new one for each start).", "FILE"),
    tls_cert: Path | None = option(None, "Certificate of this server, in PEM format.", "FILE"),
    tls_key: Path | None = option(None, "Private key of that certificate.", "FILE"),
    no_browser: bool = switch("Only print the link."),
) -> None:
    """Show the fleet in a browser, and serve the HTTP API, until Ctrl-C.

    Everyone who has the token acts as your user, with your role.
    """
    require_web_packages()
    from fogctl.web.gateway import ClientPool
    from fogctl.web.operations import About
    from fogctl.web.server import ListenOptions

    listen_options = ListenOptions(host, port, token_file, tls_cert, tls_key)
    settings = session.settings()
    session.allow_plugin_methods()
    with interrupt_on_signals(), contextlib.closing(ClientPool(session.client)) as pool:
        role = pool.ask(Ping()).role  # the user's access role at the coordinator
        server_info = About(settings.fleet, settings.user, write)
        with start_web_server(session, pool, server_info, listen_options, open_browser=not no_browser) as server:
            mode = f"with the role {role or 'that it has'}" if write else "read-only (--write allows changes)"
            lines = [f"fleet {settings.fleet} as {settings.user}, {mode}; Ctrl-C ends the server", server.link]
            with contextlib.suppress(KeyboardInterrupt):
                session.out.result({"url": server.url, "ui_link": server.link, "write": write}, lines, wrap=False)
                server.wait()


def require_web_packages() -> None:
    if not (find_spec("starlette") and find_spec("uvicorn")):
        raise ConfigError("the web page needs starlette and uvicorn: pip install 'foglearn[ui]'")


@contextlib.contextmanager
def start_web_server(
    session: Session,
    gateway: Gateway,
    server_info: About,
    listen_options: ListenOptions | None = None,
    open_browser: bool = True,
    screen: str = "",
) -> Iterator[WebServer]:
    """Run the web server, by default on a free port, and open a browser if the user is at a desktop.

    The link contains a one-time login code, so a new link is printed whenever a browser has used one.
    """
    import webbrowser

    from fogctl.web.server import ListenOptions, WebServer

    with WebServer(
        gateway,
        server_info,
        listen_options or ListenOptions(),
        lambda link: session.out.note(f"a browser has signed in; the next link is {link}"),
        screen,
    ) as server:
        has_desktop = sys.platform == "darwin" or os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
        if open_browser and has_desktop and sys.stdout.isatty() and not session.out.json:
            # This needs a thread, because with some browsers `open` returns only when they are closed.
            threading.Thread(target=webbrowser.open, args=(server.link,), daemon=True).start()
        yield server
