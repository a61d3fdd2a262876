"""The descriptor that the methods `fpl` and `split` share."""

from __future__ import annotations

from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Segments
from fog_learning.core.op import Op
from fog_learning.methods.vertical import costs, settings
from fog_learning.methods.vertical.op_table import OPS


def vertical_method(name: str, title: str, source: str, plan: type[settings.JointSettings], *more_ops: Op) -> Method:
    return Method(
        name=name,
        title=title,
        source=source,
        plan=plan,
        roles=settings.roles(),
        messages=settings.MESSAGES,
        ops=(*OPS, *more_ops),
        root="junction",
        build=settings.build,
        sections=("data", "train", "evaluation"),
        headline=(EVALUATION_METRICS, LOSS),
        check=settings.check,
        idle=settings.ineffective_keys,
        preflight=settings.preflight,
        demands=costs.requirements,
        traffic=costs.traffic,
        segments=Segments(
            plan().first_shared_block_key, settings.cut_points, costs.junction_extra_flops, settings.parameter_shapes
        ),
        lockstep=True,
        branches=True,
        refuses=settings.REFUSALS,
    )
