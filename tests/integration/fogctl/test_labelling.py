"""Examples, labels and events between the client and the nodes, through a simulated coordinator and broker."""

import io
import wave

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.policy import Policy
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.labelling import service
from fog_common.errors import ConfigError, Refused
from fog_common.identity.authority import CertificateAuthority
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.api.requests import RelayExamples
from fog_common.wire.control import messages
from fog_common.wire.data.examples import ExampleAnswer, ExampleLabel, ExampleOrder, ExampleQuery, NamedValue
from fog_common.wire.data.media import SoundInput
from fog_common.wire.serving.deployment import ServedColumn
from fog_common.wire.serving.sources import SourceState
from fog_coordinator.security.operators import Operators
from fog_coordinator.telemetry.questions import MAX_OPEN_QUESTIONS
from foglearn import labelling
from foglearn.client import Signer
from support.identities import keyring
from support.labelling import CLASSES, LabellingNode, LabellingWorld, classifier, photos
from support.terminal import USER


@pytest.fixture
def world(monkeypatch, tmp_path):
    return LabellingWorld(monkeypatch, tmp_path)


@pytest.fixture
def authority():
    return CertificateAuthority.new("main")


@pytest.fixture
def certified(monkeypatch, tmp_path, authority):
    world = LabellingWorld(monkeypatch, tmp_path, authority)
    world.client.signer = Signer(keyring(authority, USER, "operator"), "s", insecure=False)
    return world


@pytest.fixture(params=["world", "certified"])
def either(request):
    return request.getfixturevalue(request.param)


def problems(listed):
    return {node.node: node.problem for node in listed.nodes if node.problem}


def label(world, key, name, node="node-1", replace=False):
    return world.labeller.label(world.client, "m", node, [ExampleLabel(key, name, replace)]).problems


def events(world):
    return {node.node: node for node in world.labeller.events(world.client, "m").nodes}


def add_sources(world, monkeypatch):
    servers_of = labelling.servers_of

    def with_source(*arguments):
        sources = (SourceState(name="pump", kind="mqtt"),)
        return [replace(each, info=replace(each.info, sources=sources)) for each in servers_of(*arguments)]

    monkeypatch.setattr(labelling, "servers_of", with_source)


def sent_bytes(world):
    return b"".join(messages.encode(message) for message in world.messages if message)


def test_the_newest_examples_of_all_nodes_come_in_turn_whatever_the_model_said(either):
    first = either.stores["node-1"].capture(photos(3), guesses=CLASSES, confidences=[0.5, 0.99, 0.4])
    second = either.stores["node-2"].capture(photos(2, seed=1))
    listed = either.examples()
    assert [example.key for example in listed.examples] == [first[2], second[1], first[1], second[0], first[0]]
    assert (listed.examples[0].guess, listed.examples[0].confidence) == ("scratched", 0.4)
    assert listed.classes == CLASSES and problems(listed) == {}


def test_no_example_label_or_event_crosses_the_broker_in_the_clear(either, monkeypatch):
    add_sources(either, monkeypatch)
    node = either.stores["node-1"]
    (key,) = node.capture(photos(1))
    node.events.append(("pump", Answer("id", 5.0, 1.0, 1, {"file": "canary.png"})))
    (example,) = either.examples().examples
    assert label(either, key, "scratched") == {} and node.labels() == {key: "scratched"}
    assert events(either)["node-1"].events[0].values == {"file": "canary.png"}
    for secret in (example.jpeg[-40:], b"JFIF", b"scratched", b"flawless", key.encode(), b"canary"):
        assert secret not in sent_bytes(either)


@pytest.mark.parametrize(
    ("policy", "remedy"),
    [
        (Policy(capture=CapturePolicy(models=("m",))), f"add `{USER}` to `policy.capture.labellers`"),
        (Policy(operators=(USER,), capture=CapturePolicy(labellers=("anna",))), "`policy.capture.labellers`"),
        (
            Policy(capture=CapturePolicy(labellers=(USER,)), privacy_budgets={"pump": PrivacyBudget(epsilon=8)}),
            "a privacy budget for pump",
        ),
    ],
)
def test_without_permission_or_under_a_budget_even_an_admin_gets_nothing(either, monkeypatch, policy, remedy):
    add_sources(either, monkeypatch)
    (key,) = either.stores["node-1"].capture(photos(1))
    assert either.examples().examples and label(either, key, "bent") == {}  # the channels are open already
    either.set_policy("node-1", policy)
    either.messages.clear()
    listed = either.examples(mistakes=True)
    assert listed.examples == () and remedy in problems(listed)["node-1"]
    assert remedy in problems(either.examples())["node-1"] and remedy in events(either)["node-1"].problem
    assert remedy in label(either, key, "scratched", replace=True)[key]
    assert either.stores["node-1"].labels() == {key: "bent"}
    answers = [each for each in either.messages if isinstance(each, ExampleAnswer) and each.node == "node-1"]
    assert len(answers) == 4 and not any(answer.content for answer in answers)


def test_an_operator_who_may_only_read_labels_where_a_node_names_them(world):
    world.coordinator.core.operators = Operators({USER: "read"})
    (key,) = world.stores["node-1"].capture(photos(1))
    assert label(world, key, "bent") == {}


def test_a_labeller_needs_no_right_to_run_jobs_on_the_node(world):
    (key,) = world.stores["node-1"].capture(photos(1))
    world.set_policy("node-1", Policy(operators=("ada",), capture=CapturePolicy(models=("*",), labellers=(USER,))))
    assert label(world, key, "bent") == {}


def test_an_operator_who_was_removed_cannot_use_an_open_channel(either):
    (key,) = either.stores["node-1"].capture(photos(1))
    assert either.examples().examples and label(either, key, "bent") == {}
    order = either.messages[-2].order
    either.coordinator.core.operators = Operators({"ada": "admin"})
    with pytest.raises(Refused):
        either.client.ask(RelayExamples("node-1", order))


@pytest.mark.parametrize(
    ("holder", "reason"),
    [
        (lambda ca: keyring(ca, "mallory", "operator"), f"does not belong to operator {USER}"),
        (lambda ca: keyring(ca, USER, "node"), f"does not belong to operator {USER}"),
        (lambda ca: keyring(CertificateAuthority.new("main"), USER, "operator"), "not issued by this fleet's CA"),
        (lambda ca: None, "under `identity:` in fogctl.yaml"),
    ],
)
def test_a_node_with_a_certificate_does_not_take_the_coordinators_word(certified, authority, holder, reason):
    (key,) = certified.stores["node-1"].capture(photos(1))
    keys = holder(authority)
    certified.client.signer = keys and Signer(keys, "s", insecure=False)
    listed = certified.examples()
    assert listed.examples == () and reason in problems(listed)["node-1"]
    assert reason in label(certified, key, "bent")[key] and certified.stores["node-1"].labels() == {}


def test_an_expired_certificate_opens_no_channel(certified, monkeypatch):
    monkeypatch.setattr(service.time, "time", lambda: 5e9)
    assert "has expired" in label(certified, "row", "bent")["row"]


def test_an_operator_with_a_certificate_believes_no_node_without_one(world, authority):
    world.stores["node-1"].capture(photos(1))
    world.client.signer = Signer(keyring(authority, USER, "operator"), "s", insecure=False)
    assert "run `fogctl enroll node-1`" in problems(world.examples())["node-1"]


def test_a_label_is_neither_replayed_nor_altered_nor_moved_to_another_node(either):
    node = either.stores["node-1"]
    (key,) = node.capture(photos(1))
    label(either, key, "bent", replace=True)
    slip = either.messages[-2]
    label(either, key, "scratched", replace=True)
    altered = [
        replace(slip.order, ticket="another", number=99),
        replace(slip.order, content=bytes(len(slip.order.content))),
        replace(slip.order, content=b""),
    ]
    for query in (slip, *(replace(slip, order=order) for order in altered)):
        assert "fails its check" in node.service.answer(query, either.kernel.now).refusal
    assert either.stores["node-2"].service.answer(slip, either.kernel.now).is_closed
    node.restart()
    assert node.service.answer(either.messages[0], either.kernel.now).content  # the channel opens with a new key
    assert "fails its check" in node.service.answer(slip, either.kernel.now).refusal
    assert node.labels() == {key: "scratched"}


def test_a_lost_answer_is_sent_again_and_a_restart_opens_the_channel_again(either):
    node = either.stores["node-1"]
    first, second = node.capture(photos(2))
    lost = []

    def lose_one(message):
        if isinstance(message, ExampleAnswer) and message.labelled and not lost:
            return lost.append(message)
        return message

    either.intercept = lose_one
    assert label(either, first, "bent") == {} and lost
    node.restart()
    assert label(either, second, "bent") == {}
    assert either.audited() == [("examples.label", "m on node-1", "done", 2)]


def test_labels_whose_answer_comes_after_the_next_order_are_audited(world):
    first, second = world.stores["node-1"].capture(photos(2))
    late = []
    world.intercept = lambda message: late.append(message) if getattr(message, "labelled", 0) else message
    assert "has not answered" in label(world, first, "bent")[first]
    world.intercept = lambda message: message
    assert label(world, second, "bent") == {}
    world.coordinator.core.relay.on_answer(world.kernel.now, late[0])
    assert world.audited() == [("examples.label", "m on node-1", "done", 2)]


def test_one_operators_many_orders_push_out_none_of_another(world):
    core, now = world.coordinator.core, world.kernel.now
    relay, node = core.relay, core.node_table.get("node-1")
    order = ExampleOrder("ticket", "channel", "s", "m", "open")
    relay.fetch_examples(now, "anna", node, order)
    for number in range(2 * MAX_OPEN_QUESTIONS):
        relay.fetch_examples(now, "bert", node, replace(order, ticket=f"t{number}", channel=f"c{number}"))
    answer = ExampleAnswer("node-1", "ticket", b"key")
    relay.on_answer(now, answer)
    assert relay.fetch_examples(now, "anna", node, order).answer == answer
    assert len(relay.examples.open) == MAX_OPEN_QUESTIONS


def test_a_label_is_refused_with_its_reason_and_corrected_only_on_purpose(world):
    (key,) = world.stores["node-1"].capture(photos(1))
    assert "has no class 'rusty'" in label(world, key, "rusty")[key]
    assert "no such example" in label(world, "row-0", "bent")["row-0"]
    assert label(world, key, "bent") == {} and "another label" in label(world, key, "scratched")[key]
    assert label(world, key, "scratched", replace=True) == {}
    with pytest.raises(ConfigError, match="pi-9 does not serve m"):
        label(world, key, "bent", node="pi-9")


def test_the_audit_log_merges_looks_labels_and_refusals_and_holds_no_values(world):
    keys = world.stores["node-1"].capture(photos(20))
    world.set_policy("node-3", Policy())
    for key in keys[:5]:
        world.examples()
        label(world, key, "scratched")
        world.wait(600.0 if key == keys[0] else 11.0)
    (labelled, *looks, refused) = world.audited()
    assert labelled == ("examples.label", "m on node-1", "done", 5)
    assert looks == [("examples.list", f"m on node-{number}", "done", 5) for number in (1, 2)]
    assert refused[:2] == ("examples.open", "m on node-3") and "labellers" in refused[2] and refused[3] == 5


def test_examples_that_need_no_label_are_skipped_and_none_says_whether_it_is_held_out(world):
    node = world.stores["node-1"]
    distinct = photos(20)
    keys = node.capture([*distinct, *distinct[:5]])
    label(world, keys[19], "bent")
    shown = world.examples(count=24, skip={"node-1": keys[24:]}).examples
    more = world.examples(skip={"node-1": [keys[24], *(example.key for example in shown)]}).examples
    assert [example.key for example in shown + more] == [*keys[23:19:-1], *keys[18:4:-1]][:16]
    assert {"held_out", "random"} <= {row.use for row in node.store.rows()}
    assert b"held_out" not in msgspec.json.encode(shown + more)


def test_mistakes_are_the_labelled_examples_whose_guess_differs(world, tmp_path):
    right, wrong, _ = world.stores["node-1"].capture(photos(3))
    label(world, right, "flawless")
    label(world, wrong, "bent")
    world.stores["node-2"] = LabellingNode(tmp_path / "other", "node-2", withhold=("rating",))
    world.wait(10.0)
    listed = world.examples(mistakes=True)
    assert [(example.key, example.guess, example.label) for example in listed.examples] == [(wrong, "flawless", "bent")]
    assert (listed.labelled, listed.right, listed.judged) == (2, 1, 2)
    assert "remove `rating`" in problems(listed)["node-2"]


def test_each_node_that_cannot_show_examples_says_what_to_do(world):
    world.report("node-1", capture=None)
    world.nodes["node-2"].stop()
    world.wait(30.0)
    found = problems(world.examples())
    assert "add `m` to `policy.capture.models` in its agent.yaml" in found["node-1"]
    assert "offline" in found["node-2"]
    with pytest.raises(ConfigError, match="fogctl serve n"):
        world.labeller.examples(world.client, "n")


def test_a_silent_node_holds_up_no_other(world):
    world.stores["node-1"].capture(photos(1))
    world.intercept = lambda message: None if getattr(message, "node", "") == "node-2" else message
    listed = world.examples()
    assert len(listed.examples) == 1 and [node.node for node in listed.nodes if node.waiting] == ["node-2"]
    world.wait(10.0)
    later = world.examples(nodes=["node-2"])
    assert later.examples == () and "it does not answer" in problems(later)["node-2"]


def test_large_photos_are_shrunk_and_a_node_keeps_to_its_rate(world):
    node = world.stores["node-1"]
    node.capture(photos(12, side=300))
    examples = world.examples().examples
    assert Image.open(io.BytesIO(examples[0].jpeg)).size == (256, 256)
    assert 1 <= len(examples) < 8 and sum(len(example.jpeg) for example in examples) <= service.PAGE_BYTES
    query = next(
        each for each in reversed(world.messages) if isinstance(each, ExampleQuery) and answers_of(world, each)
    )
    repeated = [node.service.answer(query, world.kernel.now) for _ in range(20)]
    assert sum(len(answer.content) for answer in repeated if answer) <= service.BURST_BYTES and repeated[-1] is None
    assert node.service.answer(query, world.kernel.now + 10.0) is not None


def answers_of(world, query):
    answers = [each for each in world.messages if isinstance(each, ExampleAnswer) and each.node == "node-1"]
    return [answer for answer in answers if answer.ticket == query.order.ticket]


def png():
    file = io.BytesIO()
    Image.new("RGB", (8, 8)).save(file, "PNG")
    return file.getvalue()


def huge_jpeg():
    file = io.BytesIO()
    Image.new("L", (4000, 8)).save(file, "JPEG")
    return file.getvalue()


@pytest.mark.parametrize(
    "fields",
    [
        {"jpeg": png()},
        {"jpeg": huge_jpeg()},
        {"jpeg": b"\xff\xd8\xff\xe0\x00\x00"},
        {"wav": b"<svg onload=alert(1)>"},
        {"confidence": float("nan")},
        {"values": (NamedValue("text", "x" * 5000),)},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_what_a_node_sends_is_checked(world, monkeypatch, fields):
    world.stores["node-1"].capture(photos(1))
    shown_example = service.shown_example
    monkeypatch.setattr(service, "shown_example", lambda *arguments: replace(shown_example(*arguments), **fields))
    listed = world.examples()
    assert listed.examples == () and "fails its check" in problems(listed)["node-1"]


def shown(world, array, signature):
    world.stores["node-1"].capture([array], signature)
    (example,) = world.examples().examples
    return example


def test_a_photo_keeps_its_colours(world):
    pixels = np.zeros((3, 20, 30), np.uint8) + np.array([200, 100, 30], np.uint8)[:, None, None]
    photo = np.asarray(Image.open(io.BytesIO(shown(world, pixels, None).jpeg)))
    assert photo.shape == (20, 30, 3) and np.abs(photo.astype(int) - [200, 100, 30]).max() <= 3


def test_a_long_curve_keeps_its_spike_and_its_gap(world):
    window = np.zeros((2, 5000), np.float32)
    window[0, 1234], window[1, :100] = 7.5, np.nan
    flow, current = shown(world, window, classifier(2, 5000, features=("flow", "current"))).curves
    assert (len(flow.values), max(flow.values), current.values[:5]) == (200, 7.5, (None,) * 4 + (0.0,))


def test_a_row_shows_its_columns(world):
    columns = (ServedColumn("flow"), ServedColumn("open", "boolean"), ServedColumn("at", "time"), ServedColumn("gap"))
    signature = classifier(4, datatype="FP64", features=tuple(column.name for column in columns), columns=columns)
    cells = shown(world, np.array([1.5, 1.0, 86_400.0, np.nan]), signature).values
    expected = {"flow": 1.5, "open": True, "at": "1970-01-02T00:00:00.000Z", "gap": None}
    assert {cell.name: cell.value for cell in cells} == expected


def test_a_long_text_is_cut(world):
    (cell,) = shown(world, np.array(["Größe " * 1000], object), classifier(1, datatype="BYTES")).values
    assert cell.value.startswith("Größe ") and cell.value.endswith("…") and len(cell.value) == 2000


def test_a_sound_can_be_played(world):
    signature = classifier(800, sound=SoundInput(rate=8000, length=800, scale=(-1.0, 1.0)))
    with wave.open(io.BytesIO(shown(world, np.full(800, 0.5, np.float32), signature).wav)) as sound:
        assert (sound.getframerate(), sound.readframes(1)) == (8000, b"\x00\x40")


def test_events_need_no_classes_and_no_capture_and_travel_once(world, monkeypatch):
    add_sources(world, monkeypatch)
    node = world.stores["node-1"]
    world.report("node-1", capture=None)
    for number in range(12):
        fields = {"score": number / 2, "anomaly": number > 10, "counts": {"cell": 3}, "boxes": [{}], "box": [0, 0.5]}
        node.events.append(("pump", Answer("id", 100.0 + number, float(number), 1, fields)))
    first = events(world)["node-1"].events
    assert [event.time for event in first] == [111.0 - number for number in range(10)]
    assert first[0].values == {"score": 5.5, "anomaly": True, "box": "0, 0.5", "counts.cell": 3}
    world.wait(5.0)
    world.messages.clear()
    assert events(world)["node-1"].events == first and len(sent_bytes(world)) < 1500
    node.events.append(("pump", Answer("id", float("inf"), 99.0, 2, {"score": float("nan")})))
    world.wait(5.0)
    assert events(world)["node-1"].events[0].values == {"score": None}
    node.restart()
    node.events[-1] = ("pump", Answer("id", 200.0, 99.0, 2, {"score": 1.0}))
    world.wait(5.0)
    assert events(world)["node-1"].events[0].values == {"score": 1.0}
