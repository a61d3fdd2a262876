"""Formats the nodes of a job that serves a model, and example requests to them, for the terminal."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from math import prod
from typing import Final
from urllib.parse import urlsplit

from fog_common.wire.api.serving import ServingInfo, ServingNodeInfo
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.drift_text import describe_drift
from fog_common.wire.text import format_count, group_nodes_by_text
from fogctl.show.output import format_table
from fogctl.show.source_states import source_lines
from foglearn.job_polling import server_notes

MAX_INLINE_VALUES: Final = 64
"""The most values of one input that an example command writes out. The shell generates a longer list."""
MAX_ARGUMENT_VALUES: Final = 20_000
"""The most values that are sure to fit into one argument of a command."""
LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")


def server_lines(serving: ServingInfo, indent: str = "") -> list[str]:
    """Return a table of the serving nodes, followed by their notes."""
    rows = [
        (
            server.node,
            server.state,
            f"{serving.model}:{server.version}" if server.version else "-",
            server.url or "-",
            *_request_count_cells(server),
        )
        for server in serving.nodes
    ]
    columns = ("node", "state", "version", "URL", "requests", "errors")
    table = format_table(columns, rows, optional_columns=("errors",), indent=indent) if rows else []
    more = [f"and {serving.nodes_hidden} more nodes"] if serving.nodes_hidden else []
    notes = [
        *more,
        *error_lines(serving),
        *provider_lines(serving),
        *cut_lines(serving),
        *monitor_lines(serving),
        *server_notes(serving),
    ]
    return [*table, *(indent + note for note in notes), *source_lines(serving, indent)]


def error_lines(serving: ServingInfo) -> list[str]:
    """Name the causes of the failed requests, as in '3 errors: the input did not fit the model'."""
    return [f"{format_count(cause.count, 'error')}: {cause.text}" for cause in serving.error_causes or ()]


def _request_count_cells(server: ServingNodeInfo) -> tuple[str, str]:
    """Return the counts of requests and errors. A helper takes no requests, and shows '-' since 0 would look idle."""
    return ("-", "-") if server.state == "helping" else (str(server.requests), str(server.errors))


def monitor_lines(serving: ServingInfo) -> list[str]:
    """Describe data drift, and the requests that nodes have captured (stored) so that they can be labelled."""
    outputs = serving.signature.outputs if serving.signature else ()
    has_labels = all(output.name != ANOMALY_OUTPUT for output in outputs)
    node_texts = ((server.node, "; ".join(_monitor_facts(server, has_labels))) for server in serving.nodes)
    return group_nodes_by_text((node, text) for node, text in node_texts if text)


def _monitor_facts(server: ServingNodeInfo, has_labels: bool) -> Iterator[str]:
    """Yield phrases about one node.

    Drift is left out until the node has completed a window of requests. The accuracy is measured on the `judged`
    captured rows: those that were sampled at random and have been labelled.
    """
    if server.drift and server.drift.windows:
        yield describe_drift(server.drift)
    if has_labels and (capture := server.capture):
        yield f"{capture.rows} captured, {capture.labelled} labelled"
        if capture.accuracy is not None:
            yield f"accuracy {capture.accuracy:.3f} on {capture.judged}"
        if capture.problem:
            yield f"captures nothing: {capture.problem}"


def provider_lines(serving: ServingInfo) -> list[str]:
    """Group the nodes by their ONNX Runtime execution provider, as in 'pi-1, pi-2: provider cpu'."""
    return group_nodes_by_text(
        (server.node, provider_text(server.provider, server.provider_note))
        for server in serving.nodes
        if server.provider
    )


def provider_text(provider: str, note: str) -> str:
    return f"provider {provider} ({note})" if note else f"provider {provider}"


def cut_lines(serving: ServingInfo) -> list[str]:
    """Describe the job's early exits, and how each entry node splits the model."""
    lines = [
        (
            f"exit after {early_exit.block}: from a confidence of {early_exit.threshold:.4g}, "
            f"for {early_exit.share:.0%} of the held-out samples"
        )
        for early_exit in serving.exits
    ]
    for server in serving.nodes:
        cut = server.cut
        if cut is None:
            continue
        parts = [cut.taken or "no chain"]
        if cut.chosen not in ("", cut.taken):
            parts.append(f"chosen: {cut.chosen}")
        if cut.spares:
            parts.append(f"spare: {', '.join(cut.spares)}")
        if cut.settled and cut.row_s is not None and cut.row_j is not None and cut.row_bytes is not None:
            row_ms, row_mj = (float(f"{1000.0 * value:.3g}") for value in (cut.row_s, cut.row_j))
            parts.append(f"a sample is modelled at {row_ms:g} ms, {row_mj:g} mJ, {cut.row_bytes:.0f} B")
        if serving.exits and cut.rows:
            parts.append(f"{cut.early_rows / cut.rows:.0%} of {cut.rows} samples exited early")
        lines.append(f"{server.node}: {'; '.join(parts)}")
    return lines


_MEDIA_EXAMPLES: Final = {
    "image": ("a JPEG or PNG file", "@photo.jpg"),
    "recording": ("a WAV file", "@recording.wav"),
    "text": ("a text", "'your text'"),
}
"""For each kind of media, its description and an example argument for curl's --data-binary."""


def example_request_lines(serving: ServingInfo) -> list[str]:
    """Return instructions for sending a first request. The indented lines are shell commands."""
    from fog_learning.data.requests.served_columns import describe_column_order

    order = describe_column_order(serving.signature) if serving.signature is not None else ""
    lines = [f"columns, in the order in which values without names are taken: {order}"] if order else []
    lines += ["from anywhere, over the broker:", f"  fogctl infer {serving.model} FILE"]
    server = next((server for server in serving.nodes if server.url), None)
    if server is None or serving.signature is None:
        return lines
    auth_option = "" if urlsplit(server.url).hostname in LOOPBACK else ' -H "Authorization: Bearer $TOKEN"'
    model_url = f"{server.url}/v2/models/{serving.model}"
    body = _zero_request_body(serving.signature)
    url = f"{model_url}/infer"
    if serving.signature.takes_media:
        media_description, curl_data = _MEDIA_EXAMPLES[serving.signature.media_noun]
        what, data_option = f"with {media_description}", f" --data-binary {curl_data}"
    elif body:
        what, data_option = "with a sample of zeros", f" -d {body}"
    else:
        what, url, data_option = "the model's inputs and outputs", model_url, ""
    return [*lines, f"on {server.node}, {what}:", f"  curl {shlex.quote(url)}{auth_option}{data_option}"]


def _zero_request_body(signature: Signature) -> str:
    """Return a request full of zeros, quoted as one shell argument.

    The result is empty if the inputs are too large for that, or are FP16, which the server accepts only as binary data.
    """
    input_jsons = []
    value_count = 0
    for spec in signature.inputs:
        shape = [abs(length) for length in spec.shape]  # an axis of any length is -1, and gets the length 1
        zero = {"BOOL": "false", "BYTES": '"0"'}.get(spec.datatype, "0")
        count = prod(shape)
        value_count += count
        if value_count > MAX_ARGUMENT_VALUES or spec.datatype == "FP16":
            return ""
        metadata = json.dumps({"name": spec.name, "datatype": spec.datatype, "shape": shape}, separators=(",", ":"))
        # Leave the object open for the data, and escape single quotes, which would end the shell's quoting.
        json_prefix = metadata.removesuffix("}").replace("'", r"\u0027")
        if count <= MAX_INLINE_VALUES:
            data = ",".join([zero] * count)
        else:
            data = f"'$(yes {shlex.quote(zero)} | head -n {count} | paste -sd, -)'"
        input_jsons.append(f'{json_prefix},"data":[{data}]}}')
    return "'" + f'{{"inputs":[{",".join(input_jsons)}]}}' + "'"
