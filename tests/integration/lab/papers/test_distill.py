"""The experiment `distill`, on digits."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.compression import distill
from fog_lab.papers.compression.distill_runs import DistillationSetup


def test_public_rows_teach_the_missing_labels_and_the_bytes_are_those_of_the_outputs() -> None:
    models = {
        "model": {"name": "mlp", "hidden": [32]},
        "other_model": {"name": "mlp", "hidden": []},
        "other_slots": (0,),
    }
    setup = DistillationSetup(
        data="digits",
        nodes=5,
        rows=100,
        public_rows=200,
        few_public_rows=100,
        batch=25,
        lr=0.3,
        rounds=3,
        every=3,
        **models,
    )
    outcome = distill.run(ExperimentSettings(seeds=1), setup)
    accuracy = {(row.row, row.column): row.ours or 0.0 for row in outcome.rows}
    for part in (distill.LABELS_MISSING, distill.MIXED_MODELS):
        assert accuracy[part, distill.DSFL] > accuracy[part, distill.LOCAL] + 0.1
    per_epoch = {row[0]: float(row[1]) for row in outcome.tables[0].rows}
    assert 1.0 < per_epoch[distill.DSFL] / (2 * 5 * 200 * 10 * 4 / 1e3) < 1.03
    assert outcome.findings[-2].startswith("DOES NOT HOLD"), "so small a model is leaner than the outputs"
