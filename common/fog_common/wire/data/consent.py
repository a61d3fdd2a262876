"""Decides whether rows of one node's training data, or its inference inputs, may move to another node.

Agents, the coordinator and workers all use this rule. Four parties must agree: the job (`privacy.share_samples`), the
sender's policy, the receiver's policy, and the coordinator, where operators grant the receiver the permission ("right")
`see_samples`. The policies that apply are those for the job's data set. A split model is a served model whose layers
run on several nodes.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.types import Items, ItemsBy, StrictStruct

Ids = Items[Id]
SharingScope = bool | Literal["site", "fleet", "none"] | Ids
"""The nodes to which a job lets rows move: those at the owner's site, all (true), none (false), or the named ones."""
Statistic = Literal["class_counts", "rating", "own_model", "data_stats", "drift"]
"""Information about its rows that a node may withhold. `rating` is a model's evaluation on the node's held-out rows,
`own_model` is its personalised model, and `data_stats` is everything that `fogctl data stats` asks for.
"""


class NodeAllowList(StrictStruct):
    """A set of nodes, given by site or by name. If both lists are empty, it allows nobody."""

    sites: Ids = ()
    """Allow all nodes at these sites."""
    nodes: Ids = ()
    """Allow these nodes, in addition to those of `sites`."""

    def allows(self, node: str, site: str) -> bool:
        return node in self.nodes or site in self.sites


class RowPolicy(StrictStruct):
    """The nodes with which a node shares the rows of a data set. A list that is not set adds no restriction."""

    rows_to: NodeAllowList | None = None
    """The nodes that may receive this node's samples in a job that shares samples, and the inputs of its requests to a
    split model. `{}` allows nobody. A sample moves only if the job's
    `privacy.share_samples`, the receiver's `rows_from` and the receiver's right `see_samples` allow it too.
    """
    rows_from: NodeAllowList | None = None
    """The nodes whose samples, or whose inputs and activations of a split model, this node accepts. `{}` allows nobody.
    """

    def to_sharing_terms(self, may_see_samples: bool) -> RowTerms:
        """Combine this policy with the node's right to see the samples of other nodes."""
        return RowTerms(self.rows_to, self.rows_from, may_see_samples)


class RowPolicies(RowPolicy):
    """A node's general policy for sharing rows, with overrides for single data sets."""

    datasets: ItemsBy[Id, RowPolicy] = {}
    """`rows_to` and `rows_from` for single data sets, by name. A key that is set here replaces the general one for that
    data set. These entries do not apply to inference requests.
    """
    activations_to: NodeAllowList | None = None
    """The nodes that may receive the activations of this node's requests to a split model. `{}` allows nobody. By
    default, `rows_to` applies.
    """

    def for_dataset(self, dataset: str) -> RowPolicy:
        override = self.datasets.get(dataset, RowPolicy())
        return RowPolicy(
            self.rows_to if override.rows_to is None else override.rows_to,
            self.rows_from if override.rows_from is None else override.rows_from,
        )


class RowTerms(RowPolicy):
    """The terms on which a node exchanges rows: its policy for the job's data set, and its right `see_samples`."""

    sees: bool = True
    """The node has the right to see the samples of other nodes."""


class SharingNode(Struct, frozen=True):
    """A node that would send or receive rows, with its restrictions (`terms`)."""

    node: str
    site: str
    terms: RowTerms = RowTerms()


def row_refusal(sharing: SharingScope, sender: SharingNode, receiver: SharingNode) -> str | None:
    """Return why the sender's rows may not move to the receiver, or None if they may. The text names neither node."""
    if sender.node == receiver.node:
        return None
    if reason := _job_refusal(sharing, sender, receiver):
        return f"{reason} (privacy.share_samples)"
    if sender.terms.rows_to is not None and not sender.terms.rows_to.allows(receiver.node, receiver.site):
        return "the sender's agent does not allow it (policy.rows_to in its configuration)"
    if receiver.terms.rows_from is not None and not receiver.terms.rows_from.allows(sender.node, sender.site):
        return "the receiver's agent does not allow it (policy.rows_from in its configuration)"
    return None if receiver.terms.sees else "the receiver has no right to see_samples (`fogctl node set`)"


def _job_refusal(sharing: SharingScope, sender: SharingNode, receiver: SharingNode) -> str | None:
    match sharing:
        case True | "fleet":
            return None
        case False | "none" | ():
            return "the job shares no samples"
        case "site":
            return None if sender.site == receiver.site else "the job shares samples only within a site"
        case names:
            return None if receiver.node in names else f"the job shares samples only with {', '.join(names)}"


def request_refusal(
    entry: SharingNode, policy: RowPolicies, receiver: SharingNode, sends_raw_inputs: bool
) -> str | None:
    """Return why a node may not compute part of a split model for another node's requests, or None if it may.

    Args:
        entry: The node at which the requests enter.
        receiver: The node that would compute.
        sends_raw_inputs: Whether the receiver would get the original inputs rather than activations.
    """
    if sends_raw_inputs or policy.activations_to is None:
        key, allow_list = "rows_to", policy.rows_to
    else:
        key, allow_list = "activations_to", policy.activations_to
    if allow_list is not None and not allow_list.allows(receiver.node, receiver.site):
        return f"the sender's agent does not allow it (policy.{key} in its configuration)"
    return row_refusal(True, SharingNode(entry.node, entry.site), receiver)
