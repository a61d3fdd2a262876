"""The schemes among which `compression.up: auto` chooses, and the rounds that each needs."""

from __future__ import annotations

from typing import Final

from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile

ROUNDS_BY_SCHEME: Final = {
    Scheme(): 11.0,
    Scheme("quantize", 8.0): 11.0,
    Scheme("quantize", 4.0): 11.0,
    Scheme("ternary", 0.05): 15.0,
    Scheme("ternary", 0.01): 26.3,
    Scheme("ternary", 0.0025): 65.7,
}
"""The rounds needed to reach an accuracy of 0.95 with each scheme used both ways, least compressed first.

`quantize` takes the bits per value. `ternary` takes the fraction of values whose signs are sent. The numbers are means
over seeds 100 to 102 of the experiment `compression-auto`. 8 bits took 10.7 rounds, and are entered as equal to no
compression.
"""
TWO_BITS: Final = Scheme("quantize", 2.0)
"""Takes the place of the sparse schemes with `compression.sparse: false`."""
ALL_ROUNDS_BY_SCHEME: Final = ROUNDS_BY_SCHEME | {TWO_BITS: 12.0}
MIN_ROUNDS_FOR_TWO_BITS: Final = 20
"""On label shards, 2 bits lag by several points in the first ten rounds. A shorter job might end before it catches up."""


def level_schemes_of(job: JobFile) -> list[Scheme]:
    """Return the schemes among which a job with `up: auto` chooses, least compressed first."""
    dense = [scheme for scheme in ROUNDS_BY_SCHEME if scheme.is_dense]
    # Sparse or coarse updates suit only the rules that take a mean, as "each" does too. The others, such as the median,
    # compare updates value by value.
    if job.averaging.rule not in ("mean", "each", "clipped"):
        return dense
    if job.compression and job.compression.sparse is not False:
        return list(ROUNDS_BY_SCHEME)
    return [*dense, TWO_BITS] if job.train.rounds >= MIN_ROUNDS_FOR_TWO_BITS else dense
