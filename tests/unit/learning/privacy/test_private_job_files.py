"""What `validate` and a node's policy refuse, with the key and the remedy."""

import pytest
import yaml

from fog_agent.shared.policy import Policy
from fog_common.errors import ConfigError
from fog_common.privacy.budget import PrivacyBudget
from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from

JOB = {"name": "job", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}
SECURE, ROW, NODE = (
    "privacy: {secure_aggregation: true}",
    "privacy: {dp: {epsilon: 3}}",
    "privacy: {dp: {epsilon: 3, unit: node}}",
)
LOCAL_DATA = "data: {name: gait, local: true}"


def spec(*parts):
    return JOB | yaml.safe_load("\n".join(parts))


@pytest.mark.parametrize(
    ("privacy", "other", "key"),
    [
        (SECURE, "checkpoint: {every_s: 60}", "checkpoint.every_s"),
        *(
            (SECURE, f"aggregation: {rule}", "aggregation")
            for rule in ("median", "trimmed_mean", "krum", "clipped", "each")
        ),
        (SECURE, "compression: {up: float16}", "compression.up"),
        (SECURE, "rounds: {mode: async, buffer: 3}", "rounds"),
        (SECURE, "stragglers: {late: accept}", "stragglers.late"),
        (SECURE, "participation: {count: 3, by: importance}", "participation.by"),
        (SECURE, "participation: {count: 2}", "participation"),
        (SECURE, "nodes: {count: 2}", "nodes"),
        (SECURE, "data: {shared: {}}", "data.shared"),
        (SECURE, "method: {name: gossip}", "method.name"),
        (SECURE, "method: {name: fog, mode: d2d}", "method.mode"),
        (SECURE, "method: {name: fog, period: 2}", "method.period"),
        (SECURE, "method: {name: fog}\ncompression: {up: float16}", "compression"),
        (ROW, "method: {name: fcddt}", "method.name"),
        (NODE, "evaluation: {where: federated}", "evaluation.where"),
        (ROW, "evaluation: {where: federated}\nloss: mse", "evaluation.where"),
        (ROW, "evaluation: {where: federated, metrics: [macro_f1]}", "evaluation.metrics"),
        (ROW, "evaluation: {where: federated, keep_best: true}", "evaluation.keep_best"),
        (ROW, "evaluation: {where: federated}\nlearner: {import: 'a:B', metrics: {f1: max}}", "learner.metrics.f1"),
        (ROW, LOCAL_DATA, "data.scale"),
        (ROW, "data: {missing: mean}", "data.missing"),
        (ROW, "train: {class_weights: balanced}", "train.class_weights"),
        (NODE, "method: {name: fog}", "method.name"),
        (NODE, "aggregation: median", "aggregation"),
        (NODE, "checkpoint: {every_s: 60}", "checkpoint.every_s"),
    ],
)
def test_conflicts_are_refused_with_a_reason_and_a_remedy(privacy, other, key):
    with pytest.raises(ConfigError, match=rf"{key}: this does not go with privacy\..*, because .*; "):
        job_from(spec(privacy, other))


def test_a_spec_omits_privacy_keys_that_are_switched_off():
    assert job_spec(job_from(spec("privacy: {secure_aggregation: false}")))["privacy"] == {"share_samples": False}


def refusal(policy, node, *parts):
    peers = (
        Peer("trainer-0", "trainer", 0, "pi", "home", "edge"),
        Peer("server", "server", -1, "cloud", "cloud", "cloud"),
    )
    return policy.refusal(node, DesiredJob("job", spec(*parts), Placement("job", 1, "server", peers)))


def test_a_policy_can_demand_secure_aggregation():
    policy = Policy(secure_aggregation=True)
    assert "add `privacy: {secure_aggregation: true}`" in refusal(policy, "pi", ROW)
    assert refusal(policy, "pi", SECURE) is None
    assert refusal(policy, "cloud", ROW) is None
    assert refusal(policy, "pi", "model: {registry: m}") is None


def test_a_data_set_with_a_budget_serves_only_private_training():
    policy = Policy(privacy_budgets={"gait": PrivacyBudget(8)})
    assert refusal(policy, "pi", LOCAL_DATA, ROW) is None
    assert refusal(policy, "pi", SECURE) is None
    assert policy.stats_refusal("ada", "other") is None
    job_variants = (
        [LOCAL_DATA],
        [LOCAL_DATA, NODE],
        ["data: {name: gait}", ROW],
        ["learner: {import: 'a:B'}"],
        ["data: {public: {name: gait}}"],
        ["data: {views: {a: {data: gait}}}"],
        [LOCAL_DATA, "model: {registry: m}"],
    )
    for reason in (
        *(refusal(policy, "pi", *parts) for parts in job_variants),
        refusal(policy, "cloud", LOCAL_DATA, ROW),
        policy.stats_refusal("ada", "gait"),
    ):
        assert "gait has a privacy budget" in reason
