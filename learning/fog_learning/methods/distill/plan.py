"""Keys of the `method` section of distillation."""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET, Struct

from fog_learning.job.sections import Count, JobFile, NotNegative, Positive


class DistillPlan(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    variant: Literal["fd", "fedmd", "dsfl"] = "fd"
    """With `fd`, the nodes exchange their mean output for each label. With `fedmd`, they exchange their outputs on examples from `data.public`, and
    learn from the mean. `dsfl` is like `fedmd`, but sharpens the mean with `temperature`."""
    local_steps: Count = 10
    """The number of optimiser steps that a node takes on its own data in each round."""
    gamma: NotNegative = 1.0
    """For `fd`, the weight of the other nodes' mean output in the loss. With 0, each node trains alone."""
    public_per_round: Count = 500
    """For `fedmd` and `dsfl`, the number of public examples that are drawn for each round. It can be at most `data.public.rows`."""
    distill_steps: Count = 10
    """For `fedmd` and `dsfl`, the number of optimiser steps on the public examples in each round."""
    temperature: Positive = 0.1
    """For `dsfl`, the nodes learn from `softmax(mean / temperature)`. A lower value gives sharper targets."""

    @property
    def per_label(self) -> bool:
        """The outputs are means for each label, and the job has no public rows."""
        return self.variant == "fd"

    def turn_rows(self, job: JobFile) -> int:
        """Public rows of a round; 0 without any."""
        return 0 if job.data.public is UNSET else min(self.public_per_round, job.data.public.rows)
