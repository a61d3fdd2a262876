"""What `fogctl rollout --gate labels` says and returns when the gate leaves the version waiting."""

from fog_common.wire.serving.monitoring import LabelCounts
from support.loops import LoopWorld
from support.terminal import Terminal


def test_the_command_says_what_is_missing_and_names_a_worse_node(monkeypatch):
    world = LoopWorld(monkeypatch)
    terminal = Terminal(monkeypatch, 300, world)
    command = f"rollout {world.add_model(b'second')} --gate labels"

    def output(command, code=0):
        terminal.run_commands(command, request_delay_s=5.0, code=code)
        return " ".join(terminal.screens[-1][1].split())

    def report(labels, first, others):
        world.report_labels(labels)
        world.report(label_counts=others)
        world.report("node-1", label_counts=first)
        world.wait(40)

    report(35, few := LabelCounts(7, 5, 0, 1), few)
    assert "the gate's first test needs 50, which takes about 150 more labels" in output(command, code=5)
    report(170, LabelCounts(34, 25, 1, 4), LabelCounts(33, 25, 2, 3))
    assert "m:2 is not yet decided" in output(command, code=5)
    report(1000, LabelCounts(200, 150, 25, 3), LabelCounts(200, 120, 5, 50))
    assert "it is clearly worse on node-1; check the labels" in output(command, code=5)
    assert "on node-1, m:2 gets 153 of 200 right, and m:1 gets 175" in output("rollout m")
    assert "m:2 has replaced m:1" in output("rollout m --promote")
