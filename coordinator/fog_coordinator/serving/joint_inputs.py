"""Feeds a model of `fpl` or `split`, which has an input for each view, from one sensor source. Does no I/O.

An export names the columns of its first input only. The names of all come from the version's card.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from itertools import combinations, product

from msgspec.structs import replace

from fog_common.errors import Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.sources import filters_overlap
from fog_common.wire.text import format_list, printable
from fog_coordinator.placement import node_selection
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.job.sections import JobFile
from fog_learning.job.views import View


def input_features(version: ModelVersion) -> dict[str, tuple[str, ...]]:
    """Return the quantities of each input that was trained on a table. A model with one input has none here.

    If the nodes' own tables share a column's name, such as `temp`, those are different sensors. All quantities are then
    named after their view, as in `motor.temp`.
    """
    card = version.card
    if card is None or card.inputs is None or len(card.sources) < 2:
        return {}
    features = {}
    for name, source in card.sources.items():
        table, view = card.inputs.for_dataset(source.data), View(channels=list(source.channels))
        if table is not None and table.shape == (len(table.features),) and not view.mismatch_reason(table.shape):
            features[name] = view.select_channels(table.features)
    shares_names = any(set(first) & set(second) for first, second in combinations(features.values(), 2))
    # Without `data.local`, the views were of one table. A pushed file does not say which it was.
    is_one_table = bool(version.data_keys) and not version.data_keys.get("local")
    if shares_names and not is_one_table:
        return {name: tuple(f"{name}.{column}" for column in columns) for name, columns in features.items()}
    return features


def with_input_features(export: Export, version: ModelVersion) -> Export:
    if not (features := input_features(version)):
        return export
    return replace(export, signature=replace(export.signature, input_features=features))


def check_inputs_meet(version: ModelVersion, file: JobFile, sources: Collection[str], node_table: NodeTable) -> None:
    """Raise Refused if the job would run only on nodes that each trained one input and read topics of their own.

    That is strong evidence that no node gets all inputs, but no proof, so a job that names its nodes is let through.
    """
    features = input_features(version)
    if version.card is None or len(features) < len(version.card.sources):
        return
    if file.nodes.select.names or not version.data_keys.get("local"):
        return
    features_by_node = {version.card.sources[name].node: columns for name, columns in features.items()}
    topics: dict[str, list[str]] = {}
    for node in node_selection.matching_nodes(file.nodes, node_table):
        for name in sorted(set(sources).intersection(node.profile.sources or ())):
            filters = (node.profile.source_topics or {}).get(name)
            if not filters or node.node not in features_by_node:
                return
            topics.setdefault(node.node, []).extend(filters)
    pairs = (pair for first, second in combinations(topics.values(), 2) for pair in product(first, second))
    if len(topics) < 2 or any(filters_overlap(*pair) for pair in pairs):
        return
    nodes = sorted(topics)
    needs = [f"{printable(format_list(columns, 3), 100)} from {node}" for node, columns in features_by_node.items()]
    reads = [f"{node} reads only {printable(format_list(topics[node], 3))}" for node in nodes]
    all_topics = json.dumps([text for node in nodes for text in topics[node]], ensure_ascii=False)
    raise Refused(
        f"{version.ref} needs all its inputs in one source ({format_list(needs)}), but {format_list(reads, 3)}; "
        f"let the source of {nodes[0]} read all of them from one broker, with `topic: {printable(all_topics, 500)}` "
        f"in its agent.yaml, restart its agent, and serve with --node {nodes[0]}"
    )
