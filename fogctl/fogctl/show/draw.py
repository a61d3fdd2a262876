"""Draws the tree of a job's tasks, or of all nodes, as text, Graphviz or SVG.

Each entry of the tree is a node, or a task: one participant of a job, such as a trainer or an aggregator, placed on a
node. Entries are coloured by the node's tier, its kind from "thing" (a small device) up to "cloud".
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape as escape_html
from typing import Final

from fog_common.grouping import grouped
from fog_common.wire.api.fleet import TreeEntry
from fog_common.wire.api.states import ONLINE
from fog_common.wire.text import printable

MAX_UNFOLDED_LEAVES: Final = 12
"""Up to this many similar leaves under one parent are listed one by one. A larger group is folded into one line."""
TIER_COLOURS: Final = {"cloud": "#cfe2f3", "fog": "#d9ead3", "edge": "#fff2cc", "thing": "#f4f4f4"}
# The layout of the SVG, in pixels.
ROW_HEIGHT: Final = 26
COLUMN_WIDTH: Final = 230
BOX_WIDTH: Final = 190
BOX_HEIGHT: Final = 20


def entry_label(entry: TreeEntry) -> str:
    """Return a label such as 'aggregator-1-1 on gate-1'. A task that holds data is labelled with its node alone."""
    # `slot` numbers the task's part of the training data, and is -1 if it has none.
    if entry.slot >= 0 or entry.id == entry.node:
        return entry.node
    return f"{entry.id} on {entry.node}" if entry.role else entry.node


def entry_details(entry: TreeEntry) -> str:
    """Return a description such as 'edge, site hall-1, offline'."""
    parts = [
        entry.tier or "unknown",
        f"site {entry.site}" if entry.site else "",
        entry.state if entry.state != ONLINE else "",
    ]
    return ", ".join(filter(None, parts))


def render_text(entries: Sequence[TreeEntry]) -> list[str]:
    """Draw the tree with one line for each entry. A large group of similar leaves shares one line."""
    children_by_parent = _children_by_parent(entries)
    lines: list[str] = []

    def walk(entry: TreeEntry, prefix: str, connector: str, child_indent: str) -> None:
        note = f"  {entry.note}" if entry.note else ""
        lines.append(f"{prefix}{connector}{entry_label(entry)}  ({entry_details(entry)}){note}")
        children = _fold_leaves(children_by_parent.get(entry.id, []), children_by_parent)
        for index, child in enumerate(children):
            is_last = index == len(children) - 1
            branch = "└─ " if is_last else "├─ "
            if isinstance(child, str):
                lines.append(f"{prefix}{child_indent}{branch}{child}")
            else:
                walk(child, prefix + child_indent, branch, "   " if is_last else "│  ")

    for root in children_by_parent.get(None, []):
        walk(root, "", "", "")
    return lines


def _fold_leaves(
    children: list[TreeEntry], children_by_parent: dict[str | None, list[TreeEntry]]
) -> list[TreeEntry | str]:
    """Return the children, with each large group of leaves that have the same details replaced by one line of text."""
    groups = grouped(
        (child.id if child.id in children_by_parent else entry_details(child), child) for child in children
    )
    folded: list[TreeEntry | str] = []
    for details, group in groups.items():
        if len(group) > MAX_UNFOLDED_LEAVES:
            folded.append(f"{len(group)} nodes: {entry_label(group[0])} … {entry_label(group[-1])}  ({details})")
        else:
            folded += group
    return folded


def _children_by_parent(entries: Sequence[TreeEntry]) -> dict[str | None, list[TreeEntry]]:
    return grouped((entry.parent, entry) for entry in entries)


def render_dot(entries: Sequence[TreeEntry], title: str) -> str:
    """Return the tree as input for Graphviz, for example for `dot -Tpdf`."""
    lines = [
        f'digraph "{_escape_dot(title)}" {{',
        "  rankdir=LR;",
        '  node [shape=box, style=filled, fontname="sans-serif", fontsize=10];',
    ]
    for entry in entries:
        style = "" if entry.state == ONLINE else ", style=dashed"
        colour = TIER_COLOURS.get(entry.tier, "#ffffff")
        label = f"{_escape_dot(entry_label(entry))}\\n{_escape_dot(entry_details(entry))}"
        lines.append(f'  "{_escape_dot(entry.id)}" [label="{label}", fillcolor="{colour}"{style}];')
    lines += [
        f'  "{_escape_dot(entry.id)}" -> "{_escape_dot(entry.parent)}";'
        for entry in entries
        if entry.parent is not None
    ]
    return "\n".join([*lines, "}", ""])


def _escape_dot(text: str) -> str:
    return printable(text).replace("\\", "\\\\").replace('"', '\\"')


def render_svg(entries: Sequence[TreeEntry], title: str) -> str:
    """Draw the tree as SVG, with the root on the left and one leaf in each row on the right.

    Each parent is level with the middle of its children. Siblings that are all at one site get a box around them.
    """
    children_by_parent = _children_by_parent(entries)
    depth: dict[str, int] = {}
    row: dict[str, float] = {}
    leaf_count = 0

    def place(entry: TreeEntry, level: int) -> float:
        """Give each leaf the next row, and any other entry the middle between its outer children. Return that row."""
        nonlocal leaf_count
        child_rows = [place(child, level + 1) for child in children_by_parent.get(entry.id, [])]
        depth[entry.id] = level
        row[entry.id] = (child_rows[0] + child_rows[-1]) / 2 if child_rows else leaf_count
        leaf_count += not child_rows
        return row[entry.id]

    for root in children_by_parent.get(None, []):
        place(root, 0)
    width = COLUMN_WIDTH * (max(depth.values(), default=0) + 1) + 20
    height = ROW_HEIGHT * max(1.0, leaf_count) + 50

    def position(entry: TreeEntry) -> tuple[float, float]:
        return 20 + COLUMN_WIDTH * depth[entry.id], 40 + ROW_HEIGHT * row[entry.id]

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:g}" height="{height:g}" '
        f'viewBox="0 0 {width:g} {height:g}" font-family="sans-serif" font-size="11">',
        f"<title>{escape_svg(title)}</title>",
        f'<text x="20" y="20" font-size="14">{escape_svg(title)}</text>',
    ]
    for siblings in children_by_parent.values():
        if len(siblings) > 1 and len({sibling.site for sibling in siblings}) == 1 and siblings[0].parent is not None:
            x, top = position(siblings[0])
            _, bottom = position(siblings[-1])
            parts.append(
                f'<rect x="{x - 6:g}" y="{top - 4:g}" width="{BOX_WIDTH + 12}" '
                f'height="{bottom - top + BOX_HEIGHT + 8:g}" rx="6" fill="none" '
                f'stroke="#999999" stroke-dasharray="4 3"><title>site {escape_svg(siblings[0].site)}</title></rect>'
            )
    by_id = {entry.id: entry for entry in entries}
    for entry in entries:
        if entry.parent in by_id:
            x, y = position(entry)
            parent_x, parent_y = position(by_id[entry.parent])
            # A curve from the middle of the parent's right edge to the middle of the child's left edge.
            start_x = parent_x + BOX_WIDTH
            start_y = parent_y + BOX_HEIGHT / 2
            end_y = y + BOX_HEIGHT / 2
            curve = f"M{start_x:g} {start_y:g} C{x - 20:g} {start_y:g} {start_x + 20:g} {end_y:g} {x:g} {end_y:g}"
            parts.append(f'<path d="{curve}" fill="none" stroke="#666666"/>')
    for entry in entries:
        x, y = position(entry)
        dashed = "" if entry.state == ONLINE else ' stroke-dasharray="3 2"'
        parts.append(
            f"<g><title>{escape_svg(entry_details(entry))}</title>"
            f'<rect x="{x:g}" y="{y:g}" width="{BOX_WIDTH}" height="{BOX_HEIGHT}" rx="3" '
            f'fill="{TIER_COLOURS.get(entry.tier, "#ffffff")}" stroke="#444444"{dashed}/>'
            f'<text x="{x + 6:g}" y="{y + 14:g}">{escape_svg(printable(entry_label(entry), 32))}</text></g>'
        )
    return "\n".join([*parts, "</svg>", ""])


def escape_svg(text: str) -> str:
    """Escape text, which may come from other nodes, for use in SVG. Control characters are replaced."""
    return escape_html(printable(text))
