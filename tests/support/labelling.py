"""A simulated fleet whose nodes have real capture stores, and answer real orders for examples, labels and events."""

import time
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import ForwardExampleQuery, Log, SendControl
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.captured_rows import CapturedRow
from fog_agent.shared.policy import Policy
from fog_agent.worker.labelling.service import LabellingService
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keys import certificate_pem, encode_public_key, generate_key, private_key_pem
from fog_common.wire.api.requests import ReadAudit
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.arrays import array_tensor
from foglearn.labelling import Labeller
from support.identities import FAR_FUTURE
from support.loops import LoopWorld, MonitoredNode
from support.terminal import USER, SimClient

CLASSES = ("flawless", "bent", "scratched")


def classifier(*shape, datatype="FP32", classes=CLASSES, **fields):
    outputs = (TensorSpec("output", "FP32", (-1, len(classes))),)
    return Signature((TensorSpec("input", datatype, (-1, *shape)),), outputs, classes, **fields)


def photos(count, side=32, seed=0):
    return np.random.default_rng(seed).integers(0, 256, (count, 3, side, side), dtype=np.uint8)


def write_identity(folder: Path, authority, node: str) -> IdentityConfig:
    key = generate_key()
    texts = {
        "ca.pem": certificate_pem(authority.certificate),
        "node.pem": certificate_pem(authority.issue(node, "node", encode_public_key(key.public_key()), FAR_FUTURE)),
        "node.key": private_key_pem(key),
    }
    for name, text in texts.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text)
    return IdentityConfig(*(str(folder / name) for name in texts))


class LabellingNode(MonitoredNode):
    def __init__(self, folder, name, authority=None, **options):
        super().__init__(folder, **options)
        identity = write_identity(folder, authority, name) if authority else None
        self.setup = replace(self.setup, node=name, identity=identity)
        self.events = []
        self._row_count = 0
        self.restart()

    def restart(self):
        self.service = LabellingService(
            self.setup, "m", self.monitor.require_store, lambda: (len(self.events), self.events), print
        )

    def capture(self, arrays, signature=None, guesses=None, confidences=None):
        """Store a row for each array, and return their keys. By default the model has guessed its first class."""
        signature = signature or classifier(*arrays[0].shape, datatype="UINT8")
        rows = []
        for index, array in enumerate(arrays):
            self._row_count += 1
            guess = signature.classes[0] if guesses is None else guesses[index]
            confidence = 0.9 if confidences is None else confidences[index]
            key = f"row-{self.setup.node}-{self._row_count}"
            row = CapturedRow(key, time.time(), "", None, None, 1, guess, confidence, "random")
            rows.append((row, (array_tensor(signature.inputs[0], array[None]),)))
        self.store.add(rows, signature, self.setup.capture)
        return [row.key for row, _ in rows]

    def labels(self):
        return {row.key: row.label for row in self.store.rows() if row.label is not None}


class LabellingWorld(LoopWorld):
    """The three nodes serve `m`, capture it, and name the operator as a labeller.

    `intercept` receives each query on its way to a node and each answer on its way back, and returns what to pass on.
    """

    def __init__(self, patch, folder, authority=None):
        super().__init__(patch)
        self.stores = {name: LabellingNode(folder / name, name, authority) for name in self.monitors}
        self.messages = []
        self.intercept = lambda message: message
        self.client = SimClient(self)
        self.client.request_delay_s = 0.05
        self.labeller = Labeller()
        for name in self.stores:
            self.set_policy(name, Policy(capture=CapturePolicy(models=("m",), labellers=(USER,))))
        check_policy = AgentCore._answer_example_query

        def answer_query(core, query):
            node = self.stores[core.node]
            if (query := self.intercept(query)) is None:
                return Log("lost")
            effect = check_policy(core, query)
            if isinstance(effect, ForwardExampleQuery):
                answer = node.service.answer(query, self.kernel.now)
                self.report(core.node, capture=node.store.state(1))
            else:
                answer = effect.message
            self.messages += [query, answer]
            answer = answer and self.intercept(answer)
            return SendControl(answer) if answer else Log("lost")

        patch.setattr(AgentCore, "_answer_example_query", answer_query)
        patch.setattr("foglearn.labelling.POLL_S", 0.0)
        self.wait(10.0)

    def set_policy(self, node, policy):
        self.nodes[node].core.on_policy(policy)

    def examples(self, **options):
        return self.labeller.examples(self.client, "m", **options)

    def audited(self):
        entries = self.coordinator.ask(ReadAudit()).entries
        return sorted(
            (entry.verb, entry.what, entry.outcome, entry.times) for entry in entries if " on node-" in entry.what
        )
